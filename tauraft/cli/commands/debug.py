"""`tauraft debug`: collects diagnostics into one archive that can be attached to a bug report.

The archive holds status, metrics, versions and health findings. Addresses and the names of hosts, queues and so on are
replaced by consistent pseudonyms, so related entries can still be matched. No stored key, value or item is read.
"""

from __future__ import annotations

import io
import json
import platform
import re
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from tauraft.cli import Output, pass_client, to_json
from tauraft.errors import Refused
from tauraft.facade.doctor.findings import INCIDENT
from tauraft.storage.file_system import open_private

if TYPE_CHECKING:
    from tauraft import Client

TOLD_LABELS: Final = ("state", "le")  # these metric labels are not anonymized, because users do not choose their values
_IP: Final = re.compile(r"\b(?!127\.)\d{1,3}(?:\.\d{1,3}){3}\b|(?<=/ip6/)[0-9a-f:.]+")
PACKAGES: Final = ("tauraft", "noiseprotocol", "trio", "anyio", "msgpack", "cryptography", "duckdb", "pluggy")


class Disguise:
    """Anonymizes names by mapping each to a stable pseudonym, such as ``host-2``."""

    def __init__(self) -> None:
        self._known: dict[str, str] = {}

    def name(self, name: str, kind: str) -> str:
        return self._known.setdefault(name, f"{kind}-{len(self._known) + 1}") if name else name

    def text(self, text: str) -> str:
        """Replace all known names and IP addresses in ``text``.

        Longer names go first, since one may contain another.
        """
        for name in sorted(self._known, key=len, reverse=True):
            text = re.sub(rf"(?<![\w-]){re.escape(name)}(?![\w-])", self._known[name], text)
        return _IP.sub(lambda found: self.name(found[0], "address"), text)


@click.command()
@click.argument("file", type=click.Path(path_type=Path), default="tauraft-debug.tar.gz")
@pass_client(stale=True)
def debug(client: Client, file: Path) -> Output:
    """Write an archive for a bug report to FILE.

    It has the nodes' status, versions and metrics as text. Names and addresses are replaced, and no keys or values are
    read. Review it before you share it.
    """
    disguise = Disguise()
    files = dict(_collected(client, disguise))
    try:
        with open(file, "xb", opener=open_private) as out, tarfile.open(fileobj=out, mode="w:gz") as archive:
            for name, text in files.items():
                data = disguise.text(text).encode()
                entry = tarfile.TarInfo(f"tauraft-debug/{name}")
                entry.size = len(data)
                archive.addfile(entry, io.BytesIO(data))
    except FileExistsError:
        raise Refused("file-exists", f"{file} exists; nothing was written: name another file") from None
    return {"file": str(file), "contents": sorted(files)}, f"{file} has {', '.join(sorted(files))}"


def _collected(client: Client, disguise: Disguise) -> Iterator[tuple[str, str]]:
    status = client.status()
    disguise.name(status.namespace, "/raft/namespace")
    for member in status.members:
        disguise.name(member.peer_id, "peer")
        disguise.name(member.peer_id[-6:], "peer-end")  # the short form that warnings use
        disguise.name(member.host, "host")
    yield (
        "versions.json",
        _json({"python": sys.version, "platform": platform.platform(), "packages": dict(_versions())}),
    )
    yield "status.json", _json(to_json(status))
    found = client.examine()
    # The text of an incident names clients and locks, which ``disguise`` does not know.
    findings = tuple(replace(one, text=INCIDENT) if one.text.startswith(INCIDENT) else one for one in found.findings)
    yield "doctor.json", _json(to_json(replace(found, findings=findings)))
    yield "tables.json", _json({table.name: table.rows for table in client.tables()})
    from tauraft.http.answers import exposition

    samples = client.metrics()
    yield (
        "metrics.txt",
        exposition(
            [
                replace(
                    sample,
                    labels=tuple(
                        (label, value if label in TOLD_LABELS else disguise.name(value, label))
                        for label, value in sample.labels
                    ),
                )
                for sample in samples
            ]
        ),
    )


def _versions() -> Iterator[tuple[str, str]]:
    for package in PACKAGES:
        try:
            yield package, metadata.version(package)
        except metadata.PackageNotFoundError:
            yield package, "not installed"


def _json(value: Any) -> str:
    return json.dumps(to_json(value), indent=2)
