"""Runs one program on imitations of other hosts. To find out which profile breaks a host, remove the others from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.examples.programs import running
from tests.hosts.profiles import imitation

IN_CI = (
    "many_cpus+large_stack+user+few_tasks+unlimited_files+no_close_range+shadows",
    "macos+user+few_files+long_path+hostname",
)
IN_SOAK = (
    "one_cpu+unlimited_stack+few_files+user+umask002+read_only+pid1+ascii+far_east+no_ipv6+no_machine_id+hidden_proc",
    "files_in_use+user+umask077+noexec_tmp+long_path+latin1+far_west+no_fallocate+jemalloc+strict",
    "optimized",
)


@pytest.mark.slow
@pytest.mark.timeout(360)
@pytest.mark.parametrize(
    "host",
    [*IN_CI, *(pytest.param(host, marks=pytest.mark.soak) for host in IN_SOAK)],
    ids=lambda host: host.split("+")[0],
)
def test_a_program_works_on_another_kind_of_host(tmp_path: Path, host: str) -> None:
    names = host.split("+")
    if reason := imitation.why_not(names):
        pytest.skip(reason)
    with running(tmp_path, *imitation.command(names)) as program:
        assert program.wait(300) == 0


def test_every_profile_is_part_of_a_host() -> None:
    assert {name for host in (*IN_CI, *IN_SOAK) for name in host.split("+")} == set(imitation.PROFILES)
