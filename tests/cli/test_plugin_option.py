"""Tests the errors of the option `--plugin`."""

import sys

import click
import pytest

from tauraft.cli.plugins import loaded


@pytest.mark.parametrize(
    ("given", "ending"),
    [
        ("lab.py", "`--plugin lab:CLASS`"),
        ("./lab.py:Lab", "`--plugin lab:Lab`"),
        ("src/lab.py:Lab", "`--plugin lab:Lab`, and add src to PYTHONPATH"),
        ("lab:Lab", "No module named 'lab'"),
    ],
)
def test_only_a_file_is_answered_with_the_form_for_a_module(given, ending, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    with pytest.raises(click.UsageError) as raised:
        loaded([given])
    assert raised.value.message.endswith(ending)
