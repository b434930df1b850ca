"""Commands find their node through ``tauraft.toml``, as a ``Client`` in the same directory does."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.cli.target import Target, data_directory_of
from tauraft.storage.data_dir import default_data_directory

NAMESPACE = "/raft/test"


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))


@pytest.fixture
def node(tmp_path):
    with tauraft.Cluster(NAMESPACE, data_dir=tmp_path / "node", discovery=[], force_bootstrap=True) as cluster:
        cluster.kv.put("greeting", "hello")
        yield cluster


def configure(**options):
    Path("tauraft.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in options.items()))


def run(*words):
    return CliRunner().invoke(root, ["-n", NAMESPACE, *words])


@pytest.mark.parametrize("option", ["data_dir", "addresses"])
@pytest.mark.parametrize("stale", [(), ("--stale",)])
def test_a_command_connects_to_the_node_that_the_file_names(node, option, stale):
    configure(**{option: "node" if option == "data_dir" else list(node.addresses)})
    assert run(*stale, "kv", "get", "greeting").stdout.strip() == "hello"


@pytest.mark.parametrize("wrong", [{"data_dir": "elsewhere"}, {"addresses": ["127.0.0.1:1"]}])
@pytest.mark.parametrize("flag", ["--data-dir", "--address"])
def test_a_flag_overrides_the_file(node, flag, wrong):
    configure(**wrong)
    value = "node" if flag == "--data-dir" else node.addresses[0]
    assert run(flag, value, "kv", "get", "greeting").stdout.strip() == "hello"


def test_the_local_node_comes_before_the_addresses_in_the_file(node):
    configure(data_dir="node", addresses=["127.0.0.1:1"])
    assert run("kv", "get", "greeting").stdout.strip() == "hello"
    assert "only voter" in run("can-stop").output


@pytest.mark.parametrize("command", [("status",), ("kv", "get", "greeting")])
def test_the_key_file_flag_overrides_a_key_file_that_cannot_be_read(node, command):
    run("key", "new", "own.key")
    configure(data_dir="node", key_file="missing.key")
    assert run("--key-file", "own.key", *command).exit_code == 0


def test_adopt_uses_the_directory_that_the_file_names(node):
    node.close()
    configure(data_dir="node")
    assert f"{Path('node').absolute()} belongs to this machine now" in run("adopt").stdout


def test_the_data_directory_comes_from_the_flag_then_the_file_then_the_namespace():
    assert data_directory_of(Target(NAMESPACE)) == default_data_directory(NAMESPACE)
    configure(data_dir="configured")
    assert Path(data_directory_of(Target(NAMESPACE))).name == "configured"
    assert data_directory_of(Target(data_dir="flagged")) == "flagged"


def test_the_namespace_comes_from_the_flag_then_the_environment_then_the_file(node):
    def read(*words, **environment):
        return CliRunner().invoke(root, [*words, "kv", "get", "greeting"], env=environment).stdout.strip()

    configure(namespace=NAMESPACE, data_dir="node")
    assert read() == "hello"
    configure(namespace="/raft/other", data_dir="node")
    assert read(TAURAFT_NAMESPACE=NAMESPACE) == "hello"
    assert read("-n", NAMESPACE, TAURAFT_NAMESPACE="/raft/other") == "hello"


def test_an_invalid_namespace_in_the_file_is_reported():
    configure(namespace="shop")
    assert isinstance(CliRunner().invoke(root, ["status"]).exception, tauraft.InvalidNamespace)


def test_the_timeout_comes_from_the_flag_then_the_environment_then_the_file(monkeypatch):
    configure(timeout="3s")
    assert Target(NAMESPACE).timeout == 3
    monkeypatch.setenv("TAURAFT_TIMEOUT", "4")
    assert (Target(NAMESPACE).timeout, Target(NAMESPACE, wait_timeout=5).timeout) == (4, 5)


def test_a_command_holds_locks_under_the_label_in_the_file(node):
    configure(data_dir="node", label="nightly")
    with Target(NAMESPACE).client() as client, client.lock("report"):
        assert "nightly" in run("lock", "list").stdout


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("expect = 3\n[tauraft]\nexpect = 5", "expect at the top level is ignored"),
        ("backup_keep = 3", "backup_keep is ignored, because no backups are made"),
    ],
)
def test_a_setting_without_effect_is_reported(caplog, text, warning):
    Path("tauraft.toml").write_text(text)
    tauraft.Cluster(NAMESPACE)
    assert warning in caplog.text
