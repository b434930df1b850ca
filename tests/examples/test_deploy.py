"""Tests that the files in ``examples/deploy`` parse, and name only commands, options and metrics that exist."""

from __future__ import annotations

import json
import os
import re
import runpy
import shlex
import shutil
import socket
import subprocess
import sys
import tomllib
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml

from tauraft.config import cluster_options
from tauraft.http.metric_help import METRICS
from tauraft.server.replica.maintenance.quota_keeper import capacity_bytes
from tauraft.server.state_machine import MemoryRow
from tests.docs.command_lines import why_wrong
from tests.examples.conftest import EXAMPLES
from tests.examples.deployment_files import DEPLOY, kubernetes, started, text_of
from tests.hosts.manifest import read_manifest

ROOT = EXAMPLES.parent
FILES = sorted(file for file in DEPLOY.rglob("*") if file.is_file() and "__pycache__" not in file.parts)
DOCKERFILES = {
    "Dockerfile": '"/src[http]"',
    "app/Dockerfile": '"/src[fsspec]" gunicorn s3fs',
}  # with what each installs


def test_deployment_files_run_tauraft_up_with_valid_options() -> None:
    commands = list(started())
    assert len(commands) == 5
    for where, command in commands:
        assert command[:2] == ["up", "/raft/app"], where
        assert "--http" in command and why_wrong(" ".join(command)) is None, where


@pytest.mark.parametrize("file", FILES, ids=lambda file: str(file.relative_to(DEPLOY)))
def test_commands_mentioned_in_deployment_files_exist(file: Path) -> None:
    text = file.read_text(encoding="utf-8").replace("/opt/tauraft/bin/", "")
    told = re.findall(r"`tauraft ([^`]+)`|^#.*?(?<![\w/-])tauraft ((?:-n|key|up) [^)\n|>]+)", text, flags=re.MULTILINE)
    assert [line for pair in told for line in pair if line and why_wrong(line)] == []


@pytest.mark.parametrize("name", ["alerts.yaml", "grafana.json"])
def test_alerts_and_the_dashboard_use_only_existing_metrics(name: str) -> None:
    asked = {re.sub(r"_(bucket|sum|count)$", "", found) for found in re.findall(r"tauraft_\w+", text_of(name))}
    assert len(asked) > 10 and asked <= METRICS.keys()


def test_every_alert_has_a_summary_and_a_severity() -> None:
    (group,) = yaml.safe_load(text_of("alerts.yaml"))["groups"]
    assert all(rule["annotations"]["summary"] and rule["labels"]["severity"] for rule in group["rules"])


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
def test_the_alert_rules_pass_their_promtool_tests() -> None:
    cases = Path(__file__).parent / "alerts_fire.yaml"
    done = subprocess.run(["promtool", "test", "rules", cases], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_dashboard_panel_has_a_unique_id_and_position_and_a_query() -> None:
    panels = json.loads(text_of("grafana.json"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    places = {(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in panels}
    assert len(places) == len(panels)
    assert all(target["expr"] for panel in panels if panel["type"] != "row" for target in panel["targets"])


def test_the_nodes_of_compose_are_each_others_peers() -> None:
    services = yaml.safe_load(text_of("compose.yaml"))["services"]
    for service in services.values():
        command = shlex.split(service["command"])
        peers = [command[place + 1] for place, word in enumerate(command) if word == "--peer"]
        assert peers == [f"{name}:4001" for name in services]
        assert command[command.index("--expect") + 1] == str(len(services))


def test_compose_serves_the_console_and_publishes_it_only_on_loopback() -> None:
    for service in yaml.safe_load(text_of("compose.yaml"))["services"].values():
        assert "--http-behind-proxy" in shlex.split(service["command"])
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])


def test_the_steps_for_compose_keep_the_key_from_other_users_and_from_git(tmp_path: Path) -> None:
    steps = re.findall(r"^#   (.*members\.key.*)", text_of("compose.yaml"), flags=re.MULTILINE)
    script = ['tauraft() { "$0" -m tauraft "$@"; }', "umask 022", *steps]
    subprocess.run(["sh", "-ec", "\n".join(script), sys.executable], cwd=tmp_path, check=True)
    modes = {file.name: file.stat().st_mode & 0o777 for file in tmp_path.iterdir()}
    assert modes == {"members.key": 0o600, ".env": 0o600}
    assert (tmp_path / ".env").read_text() == "TAURAFT_ENCRYPTION_KEY=" + (tmp_path / "members.key").read_text()
    assert {"*.key", ".env"} <= set((ROOT / ".gitignore").read_text().splitlines())


def test_the_stateful_sets_labels_ports_and_volumes_are_consistent() -> None:
    objects = kubernetes()
    service, nodes, budget = (objects[kind] for kind in ("Service", "StatefulSet", "PodDisruptionBudget"))
    template = nodes["spec"]["template"]
    labels = template["metadata"]["labels"]
    assert service["spec"]["selector"] == labels
    assert nodes["spec"]["selector"]["matchLabels"] == budget["spec"]["selector"]["matchLabels"] == labels
    assert nodes["spec"]["serviceName"] == service["metadata"]["name"]
    # Nodes look for the SRV records of a port with this name (tauraft.discovery.dns).
    assert {"name": "tauraft", "port": 4001} in service["spec"]["ports"]
    (container,) = template["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {port["name"]: port["port"] for port in service["spec"]["ports"]}
    assert {container[probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe")} == {
        "/livez",
        "/readyz",
    }
    volumes = {volume["name"] for volume in template["spec"]["volumes"]}
    volumes |= {claim["metadata"]["name"] for claim in nodes["spec"]["volumeClaimTemplates"]}
    assert {mount["name"] for mount in container["volumeMounts"]} == volumes


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="comes with systemd")
def test_systemd_reads_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "tauraft.service"
    unit.write_text(text_of("tauraft.service").replace("/opt/tauraft/bin/tauraft", "/bin/true"), encoding="utf-8")
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (done.returncode, [line for line in done.stderr.splitlines() if unit.name in line]) == (0, [])


@pytest.mark.parametrize("name", DOCKERFILES)
def test_the_dockerfile_has_only_known_instructions(name: str) -> None:
    lines = re.sub(r"^#.*\n", "", text_of(name), flags=re.MULTILINE).split("\n")
    words = {"FROM", "RUN", "COPY", "USER", "ENV", "VOLUME", "EXPOSE", "ENTRYPOINT", "CMD", "WORKDIR"}
    assert {line.split()[0] for line in lines if line} <= words


def copies(name: str) -> dict[str, str]:
    """Return the target of each path that the Dockerfile ``name`` copies from the repository."""
    lines = re.findall(r"^COPY (?!--from)(.*)", text_of(name), flags=re.MULTILINE)
    return {source: target for *sources, target in map(str.split, lines) for source in sources}


@pytest.mark.parametrize("name", DOCKERFILES)
def test_the_dockerfile_installs_the_source_tree_with_all_that_the_wheel_needs(name: str) -> None:
    assert re.findall(r"pip install (?:--\S+ )*(.*)", text_of(name)) == [DOCKERFILES[name]]
    copied = {source: target for source, target in copies(name).items() if not source.startswith("examples/")}
    for source, target in copied.items():
        assert (ROOT / source).exists()
        assert target == (f"/src/{source}" if (ROOT / source).is_dir() else "/src/")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    packages = project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    assert {"pyproject.toml", project["project"]["readme"], *(path.split("/")[0] for path in packages)} <= set(copied)


def test_the_build_context_has_exactly_what_the_dockerfiles_copy() -> None:
    ignored = (ROOT / ".dockerignore").read_text(encoding="utf-8")
    copied = {source for name in DOCKERFILES for source in copies(name)}
    assert set(re.findall(r"^!(.*)", ignored, flags=re.MULTILINE)) == copied


def test_no_deployment_pulls_an_image_that_a_stranger_could_publish() -> None:
    for service in yaml.safe_load(text_of("compose.yaml"))["services"].values():
        context = (DEPLOY / service["build"]["context"]).resolve()
        assert (context, context / service["build"]["dockerfile"]) == (ROOT.resolve(), DEPLOY.resolve() / "Dockerfile")
        assert "image" not in service
    images = [name for file in FILES for name in re.findall(r"(?m)^ *image: (\S+)", file.read_text("utf-8"))]
    assert images and all(name.startswith("registry.example.com/") for name in images)


BY_NAME = re.compile(
    r"""(?:(?:pip[x3]?|uv|poetry|pdm|conda|mamba|tool) (?:install|add|inject)|uvx|pipx run|--with)(?: |\\\n)+"""
    r"""(?:[^\s`]+(?: |\\\n)+)*?["']?tauraft(?![\w/-]|\[\S+\] @ git\+)|pypi\.org/\w+/tauraft"""
)


@pytest.mark.parametrize(
    "text",
    [
        'pip install --no-cache-dir "tauraft[http]" uvicorn',
        "pip3 install \\\n  -U tauraft",
        "uvx tauraft demo",
        "uv add tauraft",
    ],
)
def test_an_installation_by_name_is_recognized(text: str) -> None:
    assert BY_NAME.search(text)


def test_no_page_example_or_message_installs_tauraft_by_name() -> None:
    files = [*ROOT.glob("*.md"), *FILES]
    for folder in ("docs", "examples", "tauraft", "plugins", "primitives", "integrations"):
        files += [
            file for file in (ROOT / folder).rglob("*") if file.suffix in (".md", ".py", ".template", ".toml", ".ts")
        ]
    assert [file for file in files if BY_NAME.search(file.read_text(encoding="utf-8"))] == []


def test_no_page_example_or_help_text_names_an_extra_as_a_requirement() -> None:
    """Readers would pass ``tauraft[http]`` to pip, which looks for that name in a package index."""
    files = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "tauraft/cli").rglob("*.py")]
    files += [file for file in (ROOT / "examples").rglob("*") if file.suffix in (".md", ".py", ".toml")]
    assert [file for file in files if re.search(r"(?<![/\w])tauraft\[", file.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(("name", "kind"), [("kubernetes.yaml", "StatefulSet"), ("app/deployment.yaml", "Deployment")])
def test_a_container_has_a_memory_limit_from_which_the_quota_follows(name: str, kind: str) -> None:
    (container,) = kubernetes(name)[kind]["spec"]["template"]["spec"]["containers"]
    memory = container["resources"]["limits"]["memory"]
    assert container["resources"]["requests"]["memory"] == memory
    quota_bytes = capacity_bytes(MemoryRow(int(memory.removesuffix("Mi")) << 20, 1))
    assert f"here {quota_bytes >> 20} MiB" in text_of(name)
    assert all(service["mem_limit"] for service in yaml.safe_load(text_of("compose.yaml"))["services"].values())


@pytest.mark.parametrize(("name", "kind"), [("kubernetes.yaml", "StatefulSet"), ("app/deployment.yaml", "Deployment")])
def test_a_pod_has_the_settings_that_the_restricted_policy_demands(name: str, kind: str) -> None:
    pod = kubernetes(name)[kind]["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"]
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in pod["containers"]:
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def test_the_check_before_a_rollout_asks_the_pod_that_is_replaced_first() -> None:
    nodes = kubernetes()["StatefulSet"]
    pod = f"{nodes['metadata']['name']}-{nodes['spec']['replicas'] - 1}"
    check = f"kubectl exec {pod} -- tauraft -n /raft/app can-stop --wait 300"
    assert check in text_of("kubernetes.yaml")
    assert check in (ROOT / "docs/operations/deployment.md").read_text(encoding="utf-8")


def test_the_deployments_labels_ports_and_volumes_are_consistent() -> None:
    peers, web, deployment, budget = (one["spec"] for one in yaml.safe_load_all(text_of("app/deployment.yaml")))
    labels, pod = deployment["template"]["metadata"]["labels"], deployment["template"]["spec"]
    assert peers["selector"] == web["selector"] == labels
    assert deployment["selector"]["matchLabels"] == budget["selector"]["matchLabels"] == labels
    (container,) = pod["containers"]
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in pod["volumes"]}
    manifest = read_manifest()
    (port,) = (one["port"] for one in peers["ports"])
    assert manifest.variables["TAURAFT_DISCOVERY"] == f"dns:{manifest.headless_service}:{port}"
    assert manifest.variables["TAURAFT_LISTEN"] == f"0.0.0.0:{port}"
    assert manifest.lists_unready_pods
    assert manifest.replicas >= manifest.expect
    assert manifest.max_surge >= manifest.expect > 0 == manifest.max_unavailable


def test_the_image_of_the_application_has_its_files_and_runs_the_command_of_the_deployment() -> None:
    manifest, dockerfile = read_manifest(), text_of("app/Dockerfile")
    (directory,) = re.findall(r"^WORKDIR (.*)", dockerfile, flags=re.MULTILINE)
    files = {ROOT / source for source, target in copies("app/Dockerfile").items() if target == f"{directory}/"}
    assert files == set((DEPLOY / "app").glob("*.py"))
    assert f"CMD {json.dumps(manifest.command)}" in dockerfile
    settings = runpy.run_path(str(DEPLOY / "app" / "gunicorn.conf.py"))
    assert (settings["bind"], settings["workers"]) == (f"0.0.0.0:{manifest.web_port}", 2)


def test_the_variables_of_the_deployment_configure_a_disposable_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = read_manifest()
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_bytes(b"k" * 32)
    here = {"TAURAFT_KEY_FILE": str(tmp_path / "key"), "TAURAFT_BACKUP_URL": str(tmp_path)}  # s3fs may be missing
    for name, value in (manifest.variables | here).items():
        monkeypatch.setenv(name, value)
    options = cluster_options("/raft/app", {})
    assert (options.disposable, options.on_close) == (True, "leave")
    assert manifest.variables["TAURAFT_BACKUP_URL"].startswith("s3://")
    assert all(
        manifest.variables[name].startswith(manifest.mounts) for name in ("TAURAFT_KEY_FILE", "TAURAFT_DATA_DIR")
    )


@pytest.mark.slow
def test_the_application_is_alive_but_not_ready_while_it_waits_for_a_quorum(tmp_path: Path) -> None:
    variables = {"TAURAFT_STATE_DIR": str(tmp_path), "TAURAFT_EXPECT": "3"}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", *read_manifest().command, f"--bind=fd://{listener.fileno()}"]
        server = subprocess.Popen(
            [*command, "--no-control-socket", "--workers=1"],  # a worker that is still booting would miss SIGTERM
            cwd=DEPLOY / "app",
            env=os.environ | variables,
            pass_fds=[listener.fileno()],
        )
        try:
            for path, status in (("/livez", 200), ("/readyz", 503)):
                with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                    connection.request("GET", path)
                    assert connection.getresponse().status == status
        finally:
            server.terminate()
            assert server.wait(60) == 0
