"""Runs schemathesis against the JSON API of a temporary node on loopback: ``python -m tools.fuzz_http [OPTION ...]``.

It fails on any server error, and on any response that the OpenAPI description does not allow. schemathesis is installed
into a temporary environment, unless ``SCHEMATHESIS`` names its program. Options are passed on to `schemathesis run`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path
from typing import Final

import tauraft
import tauraft.http
from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Key, Rank

REQUIREMENT: Final = "schemathesis==4.32.*"
CHECKS: Final = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,ignored_auth,unsupported_method"
)
# Random names rarely match anything that exists. These hooks give many requests a known name, namespace or session, so
# that the routes' success paths are tested too. They also shorten waits.
HOOKS: Final = """
import os, zlib
import schemathesis

@schemathesis.hook
def before_load_schema(context, raw_schema):
    # schemathesis applies a stream's schema to the fields of each event, and ours describes the JSON in the field `data`.
    for path, operations in raw_schema["paths"].items():
        if path.startswith("/v1/watch/"):
            stream = operations["get"]["responses"]["200"]["content"]["text/event-stream"]
            objects = {"anyOf": [form for form in stream["schema"]["anyOf"] if form != {"type": "string"}]}
            data = {"type": "string", "contentMediaType": "application/json", "contentSchema": objects}
            stream["schema"] = {"type": "object", "properties": {"data": data}}

@schemathesis.hook
def before_call(context, case, kwargs):
    for name, value in (case.path_parameters or {}).items():
        if name != "token" and zlib.crc32(ascii(value).encode()) % 2:
            case.path_parameters[name] = "known"
    query, headers = case.query or {}, case.headers or {}
    if zlib.crc32(ascii(query.get("namespace")).encode()) % 8:
        query.pop("namespace", None)
    if isinstance(query.get("wait"), (int, float)) and 0 < query["wait"] <= 300:
        query["wait"] = 0.01
    if case.path.startswith("/v1/watch/"):  # schemathesis reads a response to its end
        case.query = {**query, "wait": 0.02}
    session = headers.get("Tauraft-Session")
    if session is not None and case.path != "/v1/session" and zlib.crc32(ascii(session).encode()) % 8:
        headers["Tauraft-Session"] = os.environ["FUZZED_SESSION"]
"""


def main(options: list[str]) -> int:
    key = Key(Rank.MEMBER, os.urandom(32))
    authorization = f"Bearer {make_token(key, Bearer(Rank.OPERATOR, 'fuzzer'))}"
    with tempfile.TemporaryDirectory() as directory:
        program = os.environ.get("SCHEMATHESIS") or _install(Path(directory))
        (Path(directory) / "fuzz_hooks.py").write_text(HOOKS)
        with (
            tauraft.Cluster("/raft/fuzzed", storage="memory", encryption_key=key.secret) as cluster,
            tauraft.http.serve(cluster, "127.0.0.1:0") as server,
        ):
            cluster.schedules.put("known", "0 3 * * *")
            cluster.queue("known").put(b"\xff", id="known")
            opening = urllib.request.Request(
                f"{server.url}/v1/sessions", b'{"ttl": 3600}', {"Authorization": authorization}
            )
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(opening) as response:
                session = json.load(response)["session"]
            environment = {"SCHEMATHESIS_HOOKS": "fuzz_hooks", "PYTHONPATH": directory, "FUZZED_SESSION": session}
            command = [
                *(program, "run", f"{server.url}/v1/openapi.json", f"--checks={CHECKS}"),
                f"--header=Authorization: {authorization}",
                *options,
            ]
            return subprocess.run(command, cwd=directory, env=os.environ | environment | {"no_proxy": "*"}).returncode


def _install(directory: Path) -> str:
    subprocess.run([sys.executable, "-m", "venv", directory / "venv"], check=True)
    subprocess.run([directory / "venv/bin/pip", "install", "--quiet", REQUIREMENT], check=True)
    return str(directory / "venv/bin/schemathesis")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
