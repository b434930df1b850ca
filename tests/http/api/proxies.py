"""Runs nginx, HAProxy and Traefik on loopback, with the configurations that docs/http/proxies.md prints."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.docs.pages import DOCS, snippets
from tests.http.certificates import certificate_with_key
from tests.http.nodes import free_address, get
from tests.polling import wait_until

PAGE = DOCS / "http/proxies.md"
LANGUAGES = {"nginx": "nginx", "haproxy": "haproxy", "traefik": "yaml"}  # of each proxy's code block


@contextmanager
def running_proxies(
    directory: Path, members: Iterable[str], names: Iterable[str] = LANGUAGES
) -> Iterator[dict[str, str]]:
    """Start each proxy in front of three HTTP addresses, and yield the proxies' own addresses by name."""
    addresses, members = {}, list(members)
    with ExitStack() as stack:
        for name in names:
            address = addresses[name] = free_address()
            process = stack.enter_context(subprocess.Popen(_configure(name, directory / name, address, members)))
            stack.callback(process.kill)
            wait_until(
                lambda process=process, address=address: _is_forwarding(process, address),
                f"{name} forwards requests",
                timeout_s=60,
            )
        yield addresses


@contextmanager
def running_tls_proxy(directory: Path, members: Iterable[str]) -> Iterator[str]:
    """Start nginx with a self-signed certificate in front of three HTTP addresses, and yield its HTTPS address."""
    plain, secure, pem = free_address(), free_address(), certificate_with_key(directory / "proxy.pem")
    tls = f"listen {secure} ssl; ssl_certificate {pem}; ssl_certificate_key {pem};"
    with subprocess.Popen(_configure("nginx", directory / "nginx", plain, list(members), tls)) as process:
        try:
            wait_until(lambda: _is_forwarding(process, plain), "nginx forwards requests", timeout_s=60)
            yield secure
        finally:
            process.kill()


def traefik_entry_points(address: str) -> str:
    """Return the page's static configuration of Traefik, listening at ``address``."""
    static, _ = snippets(PAGE, "yaml")
    assert '":8000"' in static.text, "the proxy must only listen on loopback"
    return static.text.replace('":8000"', f'"{address}"')


def _configure(name: str, directory: Path, address: str, members: list[str], tls: str = "") -> list[str]:
    """Write the page's configuration with other addresses, and return the command that runs the proxy in one process."""
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    assert program is not None, f"{name} is not installed; .ci/counterparts shows how to install it"
    *_, snippet = snippets(PAGE, LANGUAGES[name])
    text = snippet.text.replace("listen 8000", f"{tls} listen {address}").replace("bind :8000", f"bind {address}")
    for number, member in enumerate(members, 1):
        text = text.replace(f"10.0.0.{number}:8080", member)
    assert "10.0.0." not in text, "the proxy must only connect to loopback"
    assert name == "traefik" or address in text, "the proxy must only listen on loopback"
    directory.mkdir()
    file = directory / f"configuration.{LANGUAGES[name]}"
    if name == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{kind}_temp_path {directory / kind};" for kind in kinds)
        text = f"daemon off; master_process off; pid {directory}/pid; events {{}} http {{ access_log off; {paths} {text} }}"
    file.write_text(text)
    static = directory / "static.yaml"
    if name == "traefik":
        static.write_text(
            f"{traefik_entry_points(address)}\nproviders: {{file: {{filename: {file}}}}}\n"
            "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
        )
    options = {
        "nginx": ["-e", str(directory / "errors"), "-c", str(file)],
        "haproxy": ["-db", "-q", "-n", "500", "-f", str(file)],
        "traefik": [f"--configfile={static}"],
    }
    return [program, *options[name]]


def _is_forwarding(process: subprocess.Popen[bytes], address: str) -> bool:
    assert process.poll() is None, "the proxy has exited"
    try:
        return get(address, "/readyz")[0] == 200
    except ConnectionError:
        return False
