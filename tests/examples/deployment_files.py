"""Reads the deployment files in `examples/deploy`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import yaml

from tests.examples.conftest import EXAMPLES

DEPLOY = EXAMPLES / "deploy"


def text_of(name: str) -> str:
    return (DEPLOY / name).read_text(encoding="utf-8")


def kubernetes(name: str = "kubernetes.yaml") -> dict[str, Any]:
    return {one["kind"]: one for one in yaml.safe_load_all(text_of(name))}


def started() -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each deployment file, with the arguments that the file passes to `tauraft`."""
    unit = text_of("tauraft.service").replace("\\\n", " ")
    (line,) = re.findall(r"^ExecStart=(.*)$", unit, flags=re.MULTILINE)
    yield "tauraft.service", shlex.split(line)[1:]
    for service in yaml.safe_load(text_of("compose.yaml"))["services"].values():
        yield "compose.yaml", shlex.split(service["command"])
    (container,) = kubernetes()["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    yield "kubernetes.yaml", [word for argument in container["args"] for word in argument.split("=", 1)]
