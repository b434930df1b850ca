"""How the command line converts values for ``--json``."""

from __future__ import annotations

import json
import math

from tauraft.cli import to_json


def test_floats_that_json_lacks_become_strings() -> None:
    converted = to_json({"rows": [(math.nan, math.inf, -math.inf, 1.5)]})
    assert json.dumps(converted, allow_nan=False) == '{"rows": [["NaN", "Infinity", "-Infinity", 1.5]]}'
