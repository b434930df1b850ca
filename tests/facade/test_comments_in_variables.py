"""A comment that an environment file leaves in a variable never moves data, and never hides the data that is there."""

import os
import re
import shlex
from contextlib import suppress
from dataclasses import fields

import pytest

import tauraft
from tauraft.cli.main import main
from tauraft.config import ClusterOptions, cluster_options
from tauraft.storage.data_dir import state_directory

COMMENTED = ["{}  # the volume", "{} #volume", "{}\t# on /mnt/disk", '"{}" # the volume', "# none"]


@pytest.fixture(autouse=True)
def volume(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def options(**given):
    return cluster_options("/raft/a", given)


@pytest.mark.parametrize("form", COMMENTED)
@pytest.mark.parametrize("option", ["data_dir", "snapshot_dir", "key_file", "backup_url", "allow", "peers"])
def test_a_comment_is_refused_with_the_name_of_its_variable(option, form, volume, monkeypatch):
    monkeypatch.setenv(f"TAURAFT_{option.upper()}", form.format(volume))
    with pytest.raises(tauraft.InvalidOption, match=f"TAURAFT_{option.upper()} seems to have a comment") as refused:
        options()
    assert refused.value.option == option


@pytest.mark.parametrize("option", sorted({field.name for field in fields(ClusterOptions)} - {"namespace"}))
def test_no_option_keeps_a_comment(option, monkeypatch):
    monkeypatch.setenv(f"TAURAFT_{option.upper()}", "word  # remark")
    value = None
    with suppress(ValueError):  # a refusal is right too
        value = getattr(options(), option)
    assert "remark" not in repr(value)


def test_a_url_with_a_comment_is_refused_without_being_repeated(monkeypatch):
    monkeypatch.setenv("TAURAFT_BACKUP_URL", "ftp://me:hunter2@nas/backups  # production")
    with pytest.raises(tauraft.InvalidOption, match="put quotes inside the value") as refused:
        options()
    assert "hunter2" not in str(refused.value) and "create the directory" not in str(refused.value)
    monkeypatch.setenv("TAURAFT_BACKUP_URL", '"ftp://nas/backups  # production"')
    assert options().backup_url == "ftp://nas/backups  # production"


def test_both_ways_to_keep_a_hash_sign_work_in_a_shell(tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_DATA_DIR", path := str(tmp_path / "build #17" / "data"))
    with pytest.raises(tauraft.InvalidOption, match="create the directory") as refused:
        options()
    (example,) = re.findall("as in (TAURAFT_DATA_DIR=.*')", str(refused.value))
    monkeypatch.setenv(*shlex.split(example.replace("...", path))[0].split("=", 1))
    assert options().data_dir == path
    monkeypatch.setenv("TAURAFT_DATA_DIR", path)
    (tmp_path / "build #17").mkdir()
    assert options().data_dir == path


@pytest.mark.parametrize("variable", ["TAURAFT_STATE_DIR", "XDG_STATE_HOME", "HOME"])
def test_a_comment_does_not_move_the_default_directory(variable, volume):
    with pytest.raises(tauraft.InvalidOption, match=f"{variable} seems to have a comment"):
        state_directory({variable: f"{volume}  # the volume"})


def test_a_comment_in_the_programs_own_variable_is_refused_too(volume, monkeypatch):
    monkeypatch.setenv("SHOP_DATA", f"{volume}  # the volume")
    with pytest.raises(tauraft.InvalidOption, match="SHOP_DATA seems to have a comment"):
        options(data_dir=os.environ["SHOP_DATA"])


def test_the_command_line_refuses_a_comment_before_it_touches_the_disk(volume, monkeypatch, capsys):
    monkeypatch.setattr("atexit.register", lambda function: None)
    monkeypatch.setenv("TAURAFT_DATA_DIR", f"{volume}  # the volume")
    with pytest.raises(SystemExit) as ended:
        main(["restore", "app.tar"])
    assert ended.value.code == 2 and "TAURAFT_DATA_DIR seems to have a comment" in capsys.readouterr().err
    assert os.listdir() == ["data"]


@pytest.mark.parametrize("variable", ["TAURAFT_DATA_DIR", "TAURAFT_STATE_DIR"])
def test_data_under_a_name_with_a_comment_is_still_used_with_a_warning(variable, volume, monkeypatch, caplog):
    monkeypatch.setenv(variable, f'"{volume}  # the volume"')
    with tauraft.Cluster("/raft/a", expect=1, discovery=[]) as cluster:
        cluster.kv.put("order", "paid")
    assert "comment" not in caplog.text.replace(str(volume), "")
    monkeypatch.setenv(variable, f"{volume}  # the volume")
    with tauraft.Cluster("/raft/a", expect=1, discovery=[]) as cluster:
        assert cluster.kv.get("order").value == b"paid"
    assert f"{variable} seems to have a comment" in caplog.text
    assert not os.listdir(volume)


@pytest.mark.parametrize("path", ["Team #2/new", "c#/new", "new#2"])
def test_a_path_with_a_hash_sign_in_it_works_without_a_warning(path, tmp_path, monkeypatch, caplog):
    (tmp_path / "Team #2").mkdir()
    monkeypatch.setenv("TAURAFT_DATA_DIR", str(tmp_path / path))
    assert options().data_dir == str(tmp_path / path)
    assert not caplog.records


def test_an_argument_is_taken_as_it_is(tmp_path):
    assert options(data_dir=str(tmp_path / "node #1")).data_dir == str(tmp_path / "node #1")


@pytest.mark.parametrize(
    ("text", "label"),
    [("web  # the name", "web"), ('"web" # the name', "web"), ("worker #3", "worker #3"), ('"web # 3"', "web # 3")],
)
def test_a_label_loses_its_comment(text, label, monkeypatch):
    monkeypatch.setenv("TAURAFT_LABEL", text)
    assert options().label == label
