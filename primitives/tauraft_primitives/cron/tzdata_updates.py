"""Sends the cluster the rules of the time zones for which this process has a newer tzdata (SAFETY 128).

No program declares a stored schedule again, so each process that runs jobs does this when it starts.

The sync version, ``_blocking_tzdata_updates.py``, is generated from the async version.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from tauraft import errors
from tauraft.handle import AsyncHolder, AsyncTasks
from tauraft_primitives.cron.messages import MAX_PAGE, MAX_ZONES, ListZones, UpdateZones, ZoneRules
from tauraft_primitives.cron.specs import read_zone, tzdata_version

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread
FIRST_RETRY_S: Final = 0.5
LAST_RETRY_S: Final = 60.0


async def update_zones(holder: AsyncHolder, tasks: AsyncTasks) -> None:
    """Update the cluster's rules. If that fails, or the cluster is still collecting its zones, go on in ``tasks``."""
    if not await _try_update(holder) and not tasks.is_closed:
        tasks.start(_retry, holder, tasks)


async def _retry(holder: AsyncHolder, tasks: AsyncTasks) -> None:
    pause_s = FIRST_RETRY_S
    while True:
        await tasks.pause(pause_s)
        if tasks.is_closed or await _try_update(holder):
            return
        pause_s = min(2 * pause_s, LAST_RETRY_S)


async def _try_update(holder: AsyncHolder) -> bool:
    """Send the newer rules, and return whether no further attempt is needed."""
    zones: list[ZoneRules] = []
    try:
        page = await holder.query(ListZones())
        zones, is_surveyed = _newer_rules(page.versions), page.is_surveyed
        while len(page.versions) == MAX_PAGE:
            page = await holder.query(ListZones(page.versions[-1][0]))
            zones += _newer_rules(page.versions)
        if not zones and not is_surveyed:
            await holder.submit(UpdateZones())
        for first in range(0, len(zones), MAX_ZONES):
            await holder.submit(UpdateZones(tuple(zones[first : first + MAX_ZONES])))
    except errors.Shutdown:
        return True
    except errors.TauraftError as error:
        if isinstance(error, errors.Refused) and error.code == "not-authorized":
            if zones:
                logger.warning("cron jobs keep older rules of their time zones than this process has: %s", error)
            return True
        logger.debug("could not update the rules of time zones, and will retry: %s", error)
        return False
    return is_surveyed


def _newer_rules(versions: Iterable[tuple[str, str]]) -> list[ZoneRules]:
    zones = []
    for name, version in versions:
        if version < tzdata_version() and name != "UTC":
            with suppress(errors.InvalidSpec):  # a process with another tzdata may know more zones
                zones.append(ZoneRules(name, *read_zone(name)))
    return zones
