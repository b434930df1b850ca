"""Tests that a twin differs from its source in code, but not in data or in the words of a sentence.

In each case, the text between « and » is in the source and must be missing from the twin.
"""

from __future__ import annotations

import re

import pytest

from tauraft.util import twin

IMPORTS = "import typing as t\nfrom typing import Annotated, Callable, Literal, Literal as L, TypeVar, cast\n"
NEWER_SYNTAX = [
    'type A[T: "«Async»X"] = Other["«Async»X", Literal["AsyncX"]]',
    'x = f"await it {«await »get("await it")}"',
]


def check(case: str) -> None:
    generated = twin.blocking(IMPORTS + re.sub("[«»]", "", case), "handle.py")
    assert generated.partition(IMPORTS)[2] == re.sub("«.*?»", "", case)


@pytest.mark.parametrize(
    "case",
    [
        '«await »put("AsyncJobs", b"await payment", """async with x""")',
        'x = "from tauraft.holds import AsyncHold"',
        'x = QUEUES["AsyncJobs"], Kind["AsyncJobs"], queue.sizes["AsyncJobs"], ballot.cast("AsyncJobs")',
        'x: Literal["AsyncX"] | L["AsyncX"] | t.Literal["await it"] = "AsyncX"',
        'x: Annotated["«Async»X", "AsyncX", Field("AsyncX")]',
        "x: \"«Async»X[Literal['AsyncX'], '«Async»X']\"",
        'def f(a: "«Async»X" = "AsyncX", *b: list["m.«Async»X"]) -> "Abstract«Async»ContextManager[int]": ...',
        'x = cast("«Async»X", "AsyncX"), t.cast(Other["«Async»X"], 1)',
        '«Async»T = TypeVar("«Async»T", bound="«Async»X")',
        'from typing import *\nA = Optional["«Async»X"]',
        'A: t.TypeAlias = "«Async»X | None"',
        'A = Callable[["«Async»X"], Literal["AsyncX"]] | list["«Async»X"]',
        'A = t.TypedDict("A", {"AsyncX": "«Async»X"})',
        'class A(Base["«Async»X"], name="AsyncX"): ...\nB = A["«Async»X"]',
        '__all__ = ["«Async»X"]\n__all__ += ("«Async»Y",)\n__all__.append("«Async»Z")',
        'x = f"await {«await »a()} AsyncX {«Async»X.b!r:>{«await »c()}} {{await it}}"',
        "x = rf'''\nawait it {«await »get('await it', f\"AsyncX{«await »b}\")}'''",
        'x = f"{«await »a=}"',
        'x = "é\u2028\f"; y: "«Async»X" = «await »a\n«await »b',
        *NEWER_SYNTAX,
    ],
)
def test_a_literal_changes_only_where_it_is_code(case: str) -> None:
    check(case)


@pytest.mark.parametrize(
    "case",
    [
        '"""An async ``main`` is cancelled, as is an ``async def`` function. Orders await payment."""',
        '"""Pass a«n» ``«Async»Lock`` or an «Async»Election to a«n» ``«async »with`` block."""',
        '"""«Async»Orders uses the queue "AsyncJobs": ``«await »put(b"await payment")``."""',
        '"""Use:\n\n  «async »with a as b:  # why\n    c = «await »b.get(\n      1)\n>>> «await »c\n"""',
        '"""Use:\n\n  «await »put({\n    1: 2})\n"""',
        '"""Args:\n    a: It is\n        async for callers that await it.\n"""',
        "# It is async with AsyncIO: `«await »«Async»X().go()`.",
    ],
)
def test_prose_changes_only_in_class_names_and_examples(case: str) -> None:
    check(case)


def test_a_relative_import_is_replaced_by_its_twin() -> None:
    generated = twin.blocking("from .base import AsyncX\n", "handle.py", twins=[(".base", "._base")])
    assert generated.endswith("from ._base import X\n")
