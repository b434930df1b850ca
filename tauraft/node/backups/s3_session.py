"""Gives an instance of s3fs a botocore session that is small, and whose keys can be replaced.

botocore searches for keys once, and renews them only when they expire. ``shared_instance`` decides when to search again.
The session also reads the sign of life without comparing it with the server's checksum.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from typing import Any, Final

from tauraft.node.backups.catalog import SIGN_FILE

SEARCH_TIMEOUT_S: Final = 5.0


class S3Session:
    """The session of one instance. Call ``attach_to`` and ``renew_keys`` in a worker thread."""

    def __init__(self, files: Any) -> None:
        from aiobotocore.session import AioSession

        self._loop = files.loop
        self._region = files.client_kwargs.get("region_name") or files.config_kwargs.get("region_name")
        self._session = AioSession(**files.kwargs)
        self._session.register_component("data_loader", _botocore_loader())
        self._session.register_component("credential_provider", self)
        # A handler for GetObject alone would run before botocore's own, which adds the parameter.
        self._session.register("before-parameter-build", _skip_checksum_of_sign)
        self._keys: _Keys | None = None  # stays None if the keys are options of s3fs, or the access is anonymous
        files.session = self._session

    @classmethod
    def attach_to(cls, files: Any) -> S3Session | None:
        """Set up a new file system. Return None if it is not s3fs, or has a session of the user's."""
        if type(files).__module__.startswith("s3fs."):
            with suppress(ImportError, AttributeError):  # another version of s3fs also works without this
                files.max_concurrency = 1  # otherwise a read begins with a HEAD request, whose refusal gives no reason
                if files.session is None:
                    return cls(files)
        return None

    def renew_keys(self) -> bool:
        """Search for keys as a new session would, and use them. Return True if only a new instance can use them."""
        from fsspec.asyn import sync

        with suppress(Exception):  # the next instance searches too, and reports the errors
            return bool(self._keys and sync(self._loop, self._search, self._keys, timeout=SEARCH_TIMEOUT_S))
        return False

    async def load_credentials(self) -> _Keys | None:
        """Return the keys for a new client. botocore calls this, because this object is its credential provider."""
        if self._keys is None:
            self._keys = _Keys(await self._find_credentials())
        return self._keys if self._keys.current else None

    async def _find_credentials(self) -> Any:
        from aiobotocore.credentials import create_credential_resolver

        return await create_credential_resolver(self._session, region_name=self._region).load_credentials()

    async def _search(self, keys: _Keys) -> bool:
        found = await self._find_credentials()
        if found is None:
            return False
        await found.get_frozen_credentials()  # a role's keys are fetched only now, and the old ones stay if that fails
        earlier, keys.current = keys.current, found
        return earlier is None


class _Keys:
    """Stands in for botocore's credentials, which a client keeps for its whole life."""

    def __init__(self, current: Any) -> None:
        self.current = current

    def __getattr__(self, name: str) -> Any:
        return getattr(self.current, name)


def _skip_checksum_of_sign(params: dict[str, Any], **event: object) -> None:
    """Keep botocore from validating the checksum when it reads the sign of life.

    Some servers, such as rclone's, replace an object and its checksum in two steps. A read between the steps would fail.
    After two overlapping writes, the mismatch can last until the next write, which would never come, because each write
    follows a successful read. ``Sign.decode`` copes with a half-written sign, as it must on storages without checksums.

    Backups are never overwritten, and keep the check, so that a faulty download is repeated and not skipped as damaged.
    """
    if params.get("Key", "").endswith(f"/{SIGN_FILE}"):
        params.pop("ChecksumMode", None)


@cache
def _botocore_loader() -> Any:
    """Return one cache for botocore's descriptions of the AWS services, which make up most of an instance's size."""
    from botocore.loaders import create_loader

    return create_loader(os.environ.get("AWS_DATA_PATH"))
