"""Tests that an option that is a list of strings also accepts one string."""

import pytest

from tauraft import config
from tauraft.errors import InvalidOption


@pytest.mark.parametrize(
    ("read", "option", "text"),
    [
        (config.cluster_options, "listen", "0.0.0.0:4001"),
        (config.cluster_options, "discovery", "lan"),
        (config.cluster_options, "peers", "127.0.0.1:4001,[::1]:4002"),
        (config.client_options, "addresses", "127.0.0.1:4001"),
    ],
)
def test_one_string_means_the_same_as_its_list(read, option, text):
    usual = {"encryption_key": bytes(range(32))}
    if read is config.cluster_options:
        usual |= {"listen": ["0.0.0.0:4002"], "expect": 3}
    assert read("/raft/a", usual | {option: text}) == read("/raft/a", usual | {option: text.split(",")})


@pytest.mark.parametrize("option", ["allow", "peers", "listen", "discovery"])
@pytest.mark.parametrize("text", ["", " , "])
def test_a_string_that_lists_nothing_is_refused(option, text):
    with pytest.raises(InvalidOption, match="lists nothing"):
        config.cluster_options("/raft/a", {option: text})


def test_an_empty_string_does_not_select_the_local_node():
    with pytest.raises(InvalidOption):
        config.client_options("/raft/a", {"addresses": ""})
