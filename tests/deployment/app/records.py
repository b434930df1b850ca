"""The application's database, its work, and the records by which the test judges it. A crontab runs this as a command."""

import fcntl
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

NEVER = "0 2 29 2 *"
OPENING_S = 1.0
AFTER_STOP_S = 1.0  # how much work is left when the test lets it finish


def record(name: str, event: str) -> None:
    with open("records", "a") as file:
        file.write(f"{name} {event} {os.getpid()}\n")


class Database:
    is_open = False

    def open(self) -> None:
        time.sleep(OPENING_S)
        self.is_open = True
        record("database", "opened")

    def close(self) -> None:
        self.is_open = False

    def write(self, name: str, event: str) -> None:
        record(name, event if self.is_open else "without-database")
        assert self.is_open


database = Database()


def pauses(name: str) -> Iterator[float]:
    """Do one piece of work, and yield its pauses. The first attempt lasts until the test lets it finish."""
    is_first = f"{name} begun" not in Path("records").read_text()
    database.write(name, "begun")
    if is_first and name != "next-item":
        while not Path("finish").exists():
            yield 0.05
        yield AFTER_STOP_S
    database.write(name, "done")


def work(name: str) -> None:
    for seconds in pauses(name):
        time.sleep(seconds)


def work_in_child(name: str) -> None:
    """Work with a connection of this process's own. The kernel's file lock shows whether an earlier child still lives."""
    database.is_open = True
    try:
        fcntl.flock(os.open(f"{name}.lock", os.O_CREAT | os.O_WRONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        record(name, "overlapped")
    work(name)


if __name__ == "__main__":
    work_in_child(sys.argv[1])
