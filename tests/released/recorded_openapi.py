"""Reads the OpenAPI description that was recorded for a release."""

from __future__ import annotations

import gzip
import json
from functools import cache
from typing import Any

from tests.released.releases import PLACE


@cache
def recorded(release: str) -> Any:
    return json.loads(gzip.decompress((PLACE / release / "openapi.json.gz").read_bytes()))
