"""Tests which edits change a plugin's fingerprint, and so fire its failed timers again."""

import pytest

from tauraft.fsm.declarations.fingerprints import fingerprint_of

SOURCE = """
import functools, re
from tauraft.fsm import FSM

PATTERN = re.compile("a+")

@functools.cache
def limit():
    return 10

class Plugin(FSM, name="acme.plugin"):
    def check(self, text):
        return PATTERN.match(text) and limit()  # comment
"""


def fingerprint(source):
    names = {"__name__": __name__}
    exec(source, names)
    return fingerprint_of(names["Plugin"])


@pytest.mark.parametrize(("old", "new", "differs"), [("a+", "b+", True), ("10", "11", True), ("comment", "", False)])
def test_patterns_and_cached_functions_count_but_comments_do_not(old, new, differs):
    assert (fingerprint(SOURCE) != fingerprint(SOURCE.replace(old, new))) == differs
