"""Polls the file named by ``key_file=``, so that keys can be rotated while nodes and clients run.

The file need not be replaced atomically, because new keys are used only after two consecutive polls have found them. If
the file cannot be read, the problem is logged and the current keys stay in use. The file is read in a thread, because
it may be on a network disk. See docs/internals/connections.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import trio

from tauraft.engine.worker_threads import run_in_thread
from tauraft.keys import Key, read_key_file
from tauraft.util.logs import get_logger

log = get_logger("tauraft.transport.keys")
LOOK_S: Final = 3.0


async def follow_key_file(path: str, keys: Sequence[Key], use: Callable[[tuple[Key, ...]], object]) -> NoReturn:
    """Watch the key file until cancelled, and call ``use(new_keys)`` whenever its keys change.

    ``keys`` are the keys that the process has already loaded.
    """
    used = seen = tuple(keys)
    complaint = ""
    while True:
        await trio.sleep(LOOK_S)
        try:
            found = await run_in_thread(lambda: read_key_file(path), abandon_on_cancel=True)
            if found[0].rank is not used[0].rank:
                raise ValueError(
                    f"the file now has {found[0].rank.word} keys, but this process started with {used[0].rank.word} "
                    "keys and must be restarted to use another kind of key"
                )
        except (OSError, ValueError) as error:
            if str(error) != complaint:
                complaint = str(error)
                log.warning("%s: %s; the previous keys stay in use", path, complaint)
            continue
        complaint = ""
        if found == seen and found != used:
            used = found
            log.info("%s: the keys were reloaded, and are now %s", path, ", ".join(key.name for key in found))
            use(found)
        seen = found
