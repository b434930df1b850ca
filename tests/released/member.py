"""Runs one of the members that ``make.py`` records: python member.py DIRECTORY STOCK_VERSION ON_CLOSE

With "stay", the member reads one instruction a line from stdin. With "leave", it writes automatic backups, and leaves the
cluster when stdin ends.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import acme_counter.fsm

import tauraft
import tauraft.storage.data_dir
from tauraft.server.replica.maintenance import migrator
from tauraft.server.state_machine.levels import NEWEST
from tests.polling import wait_until
from tests.released import (
    acme_orders,
    acme_parcels,
    acme_seats,
    acme_stock,
    content,
    level_4_content,
    level_5_content,
    level_6_content,
    level_8_content,
)


def main(directory: str, stock_version: str, on_close: str) -> None:
    assert Path(tauraft.__file__).is_relative_to(Path(directory).parent), "this is not the code of the release"
    tauraft.storage.data_dir.read_machine_id = lambda: ""  # so that any machine may open the directory
    plugins = [
        acme_counter.fsm,
        acme_orders,
        acme_parcels,
        acme_seats,
        *acme_stock.tauraft_fsms()[: int(stock_version)],
    ]
    options = {"data_dir": directory, "preset": "local", "plugins": plugins}
    if on_close == "leave":
        # Each backup takes a snapshot. Earlier backups would therefore leave no writes that exist only in the log.
        backups = {"backup_url": str(Path(directory).with_name("backups")), "backup_interval": 1, "backup_keep": 3}
        with tauraft.Cluster(content.KEPT, on_close="leave", **backups, **options) as kept:
            assert level_4_content.wrong_shelves(kept) == []
            print("started", flush=True)
            sys.stdin.read()
    else:
        migrator.rest_ns = lambda *_: 1_000_000_000  # so that the migration lasts until the members are killed
        follow_instructions(options)


def follow_instructions(options: dict[str, Any]) -> None:
    with (
        tauraft.Node(**options) as node,
        node.cluster(content.KEPT, expect=3, session_ttl=600) as kept,
        node.cluster(content.OTHER, expect=3, session_ttl=600) as other,
    ):
        print("started", flush=True)
        for line in sys.stdin:
            match line.strip():
                case "before":
                    wait_until(lambda: kept.status().level == NEWEST, "the cluster reaches its level")
                    content.before_the_snapshot(kept)
                    level_5_content.write(kept, "snapshot")
                    level_6_content.write(kept, "snapshot")
                    level_8_content.write(kept, "snapshot")
                    other.kv.put("other", b"1")
                case "jobs":
                    level_4_content.write(kept)
                case "snapshot":
                    kept.snapshot()
                case "after":
                    content.after_the_snapshot(kept)
                    level_5_content.write(kept, "log")
                    level_5_content.check(kept)
                    level_6_content.write(kept, "log")
                    level_6_content.check(kept)
                    level_8_content.write(kept, "log")
                    level_8_content.check(kept)
                case "migrating":
                    wait_until(lambda: is_migrating(kept), "the stock is being migrated")
                case "last":
                    kept.kv.put("last", b"1")
            print("done", flush=True)


def is_migrating(cluster: Any) -> bool:
    """Return whether 10 to 99% of the stock is converted, so that the log has some of the migration's progress."""
    return any(re.search(r"is being migrated.*\(\d\d%\)", warning) for warning in cluster.status().warnings)


if __name__ == "__main__":
    main(*sys.argv[1:])
