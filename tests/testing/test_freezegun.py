"""Using tauraft for the first time under freezegun has no lasting effect on the types that it stores."""

import subprocess
import sys

import pytest

PROGRAM = """
import freezegun

freezegun.configure(extend_ignore_list=["tauraft", "trio"])
with freezegun.freeze_time("2020-01-01"):
    import tauraft
    from datetime import date as frozen_date, datetime as frozen_datetime

    with tauraft.testing.MemoryCluster() as cluster:
        cluster.kv.put("k", b"v")
    stand_ins = [frozen_date, frozen_datetime]  # freezegun does not look into a list when it restores the classes

from datetime import UTC, date, datetime
from tauraft.fsm.codecs.codec import codec_of
from tauraft.fsm.codecs.resolve import schema_of

for value, stand_in in zip([date(2021, 2, 3), datetime(2021, 2, 3, tzinfo=UTC)], stand_ins):
    assert stand_in is not type(value)
    assert schema_of(stand_in) == schema_of(type(value))
    codec = codec_of(schema_of(type(value)))
    decoded = codec.decode(codec.encode(value))
    assert (decoded, type(decoded)) == (value, type(value))
"""


@pytest.mark.slow
def test_dates_keep_their_standard_classes_after_a_first_use_under_freezegun() -> None:
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr
