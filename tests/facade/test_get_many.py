"""Tests ``kv.get_many``: its answers, its limits, and who may call it."""

from __future__ import annotations

from typing import Any

import pytest

import tauraft
from tauraft.facade.api_tokens.limits import Limits
from tauraft.limits import MAX_BATCH_BYTES, MAX_VALUE_BYTES
from tauraft.testing import MemoryCluster
from tauraft_primitives.kv.messages import MAX_READ_KEYS, GetMany


@pytest.fixture
def kv(tauraft_cluster: MemoryCluster) -> tauraft.KV:
    return tauraft_cluster.kv


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_get_many_returns_the_existing_keys_in_the_given_order(kv: tauraft.KV, consistency: Any) -> None:
    kv.put("a", b"1", ttl=60)
    kv.put("empty", b"")
    found = kv.get_many(iter(["empty", "missing", "a", "empty"]), consistency=consistency)
    assert list(found.items()) == [("empty", b""), ("a", b"1")]
    assert kv.get_many([]) == {}


def test_get_many_leaves_out_an_expired_key(kv: tauraft.KV, tauraft_cluster: MemoryCluster) -> None:
    kv.put("short", b"", ttl=1)
    kv.put("long", b"", ttl=60)
    tauraft_cluster.advance(2)
    assert list(kv.get_many(["short", "long"])) == ["long"]


def test_get_many_limits_the_size_of_its_answer(kv: tauraft.KV) -> None:
    kv.put("large", bytes(MAX_VALUE_BYTES))
    kv.put("small", b"1")
    fitting = ["large"] * (MAX_BATCH_BYTES // MAX_VALUE_BYTES)
    assert list(kv.get_many(fitting)) == ["large"]
    with pytest.raises(tauraft.TooLarge, match="read fewer keys at once"):
        kv.get_many([*fitting, "small"])


@pytest.mark.parametrize(
    ("keys", "error", "text"),
    [
        ("key", TypeError, "use get"),
        (["a", 1], TypeError, "key must be str, not int"),
        ([""], tauraft.InvalidArgument, "key must not be empty"),
        (["k" * 513], tauraft.TooLarge, "key has 513 bytes"),
        (["k"] * (MAX_READ_KEYS + 1), tauraft.TooLarge, "at most 1000 keys"),
    ],
)
def test_get_many_rejects_invalid_keys(
    tauraft_cluster: MemoryCluster, keys: Any, error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        tauraft_cluster.kv.get_many(keys)


def test_a_hook_that_guards_get_also_guards_each_key_of_get_many() -> None:
    class Policy:
        @tauraft.hookimpl
        def tauraft_authorize(self, action: str, name: str | None) -> bool:
            return (action, name) != ("query:tauraft.kv/Get", "secret")

    with MemoryCluster(plugins=[Policy()]) as cluster:
        assert cluster.kv.get_many(["a", "b"]) == {}
        with pytest.raises(tauraft.Refused):
            cluster.kv.get_many(["a", "secret", "b"])


def test_a_limited_token_reads_only_keys_with_its_prefixes() -> None:
    limits = Limits(read_only=True, prefixes=("own/",))
    assert limits.check_message(GetMany(("own/a", "own/b"))) == []
    with pytest.raises(tauraft.Refused, match="uses the name 'other'"):
        limits.check_message(GetMany(("own/a", "other")))
