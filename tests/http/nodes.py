"""Starts `tauraft up --http` processes, and sends requests to them."""

from __future__ import annotations

import http.client
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from tools.quick_python import QuickPython

NAMESPACE = "/raft/watched"
PATIENCE_S = 60.0


def get(address: str, path: str, method: str = "GET") -> tuple[int, str]:
    connection = http.client.HTTPConnection(address, timeout=PATIENCE_S)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def free_address() -> str:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{taken.getsockname()[1]}"


class Nodes:
    """Processes of `tauraft up --http`, each with its own data directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")} | {
            "TAURAFT_STATE_DIR": str(directory)
        }
        self.running: dict[str, subprocess.Popen[str]] = {}  # keyed by the address of the HTTP server

    def command(self, name: str, *options: str) -> list[str]:
        data_dir = str(self.directory / name)
        return [
            sys.executable,
            "-m",
            "tauraft",
            "--json",
            "up",
            NAMESPACE,
            "--data-dir",
            data_dir,
            "--preset",
            "local",
            *options,
        ]

    def start(self, name: str, *options: str, **environment: str) -> str:
        address = free_address()
        self.running[address] = QuickPython(
            self.command(name, "--http", address, *options),
            stdout=subprocess.PIPE,
            text=True,
            env=self.environment | environment,
        )
        return address

    def said(self, address: str) -> dict[str, Any]:
        output = self.running[address].stdout
        assert output is not None
        found: dict[str, Any] = json.loads(output.readline())
        return found

    def kill(self, address: str) -> None:
        process = self.running.pop(address)
        process.kill()
        process.communicate()
