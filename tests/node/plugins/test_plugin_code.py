"""Tests what an edited script is told when it starts beside the process that runs its node."""

import os
import runpy
import subprocess
import sys

import pytest

import tauraft
from tauraft.node.plugins.plugin_code import PluginCode
from tauraft.server.state_machine import Registry

SCRIPT = """
from dataclasses import dataclass
from datetime import timedelta
from tauraft.fsm import FSM, Context, answers, applies

HOLD = timedelta(minutes=15)
NAMES = {"ann", "bob", "zoe"}

@dataclass(frozen=True)
class Price:
    cents: int = 30

def fee():
    return 100

class Shop(FSM, name="acme.shop"):
    LIMIT = 7

    @answers
    def total(self) -> int:
        return fee() + HOLD.seconds + len(NAMES) + self.LIMIT + Price().cents
    # more
"""
SERVE = """
import sys, tauraft
with tauraft.Cluster("/raft/shop", plugins=[Shop], data_dir=sys.argv[1], expect=1, discovery=[], timeout=60):
    print("ready", flush=True)
    sys.stdin.read()
"""
MORE = "@answers\n    def more(self) -> int: return 1\n    @applies\n    def buy(self, context: Context) -> None: pass"


def load(source, tmp_path):
    path = tmp_path / "shop.py"
    path.write_text(source)
    return runpy.run_path(str(path), run_name="shop")["Shop"]


@pytest.mark.parametrize(
    ("old", "new", "warnings"),
    [
        ("fee() +", "fee() -", 1),
        ("=15", "=20", 1),
        ("100", "200", 1),
        ("= 7", "= 8", 1),
        ("30", "40", 1),
        ("# more", MORE, 1),
        ("-> int:", '-> int:\n        """Add it up."""\n        # A comment.', 0),
        ("# more", "\nUNUSED = 1", 0),
        ("@dataclass", "# A comment.\n@dataclass", 0),
    ],
)
def test_only_an_edit_of_the_plugins_code_warns_and_only_once(old, new, warnings, tmp_path, caplog):
    running, edited = (PluginCode(Registry([load(one, tmp_path)])) for one in (SCRIPT, SCRIPT.replace(old, new)))
    for _ in range(2):
        edited.compare(running.encoded, os.getpid() + 1, "data")
    assert len(caplog.records) == warnings


@pytest.mark.slow
def test_an_edited_standby_is_told_to_stop_the_other_process(tmp_path, caplog):
    data_dir = str(tmp_path / "data")
    options = {"data_dir": data_dir, "expect": 1, "discovery": [], "timeout": 60}
    command = [sys.executable, "-c", SCRIPT + SERVE, data_dir]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.readline() == b"ready\n"
        with tauraft.Cluster("/raft/shop", plugins=[load(SCRIPT, tmp_path)], **options):
            assert "other code" not in caplog.text
        shop = load(SCRIPT.replace("# more", MORE), tmp_path)
        with tauraft.Cluster("/raft/shop", plugins=[shop], **options) as cluster:
            for send, message in (cluster.query, shop.more()), (cluster.submit, shop.buy()):
                with pytest.raises(tauraft.InvalidCommand, match="the process that runs this host's node does not"):
                    send(message)
        assert f"process {other.pid} runs the node of {data_dir} with other code for acme.shop" in caplog.text
