"""`tauraft debug`: collects diagnostics into one archive that can be attached to a bug report.

The archive holds status, metrics, versions and health findings, reduced to what ``tauraft.cli.anonymizing`` allows. No
stored key, value or item is read.
"""

from __future__ import annotations

import io
import json
import platform
import sys
import tarfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from tauraft.cli import Output, pass_client, to_json
from tauraft.errors import Refused
from tauraft.storage.file_system import open_private
from tauraft.util.names import is_bundled

if TYPE_CHECKING:
    from tauraft import Client

PACKAGES: Final = ("tauraft", "noiseprotocol", "trio", "anyio", "msgpack", "cryptography", "duckdb", "pluggy")


@click.command()
@click.argument("file", type=click.Path(path_type=Path), default="tauraft-debug.tar.gz")
@pass_client(stale=True)
def debug(client: Client, file: Path) -> Output:
    """Write an archive for a bug report to FILE.

    It has the nodes' status, versions and metrics as text. Names, addresses, paths and URLs are replaced or left out,
    and no keys or values are read.
    """
    files = dict(_collected(client))
    try:
        with open(file, "xb", opener=open_private) as out, tarfile.open(fileobj=out, mode="w:gz") as archive:
            for name, text in files.items():
                data = text.encode()
                entry = tarfile.TarInfo(f"tauraft-debug/{name}")
                entry.size = len(data)
                archive.addfile(entry, io.BytesIO(data))
    except FileExistsError:
        raise Refused("file-exists", f"{file} exists; nothing was written: name another file") from None
    return {"file": str(file), "contents": sorted(files)}, f"{file} has {', '.join(sorted(files))}"


def _collected(client: Client) -> Iterator[tuple[str, str]]:
    from tauraft.cli.anonymizing import Anonymizer, source_text
    from tauraft.http.answers import exposition

    anonymous = Anonymizer(source_text())
    versions = {"python": sys.version, "platform": platform.platform(), "packages": dict(_versions())}
    yield "versions.json", _json(versions)
    yield "status.json", _json(anonymous.value(client.status()))
    yield "doctor.json", _json(anonymous.value(client.examine()))
    rows = {one.name if is_bundled(one.fsm) else anonymous.name(one.name, "table"): one.rows for one in client.tables()}
    yield "tables.json", _json(rows)
    yield "metrics.txt", exposition(anonymous.samples(client.metrics()))


def _versions() -> Iterator[tuple[str, str]]:
    for package in PACKAGES:
        try:
            yield package, metadata.version(package)
        except metadata.PackageNotFoundError:
            yield package, "not installed"


def _json(value: Any) -> str:
    return json.dumps(to_json(value), indent=2)
