"""Interprets the errors of object stores, for both manual and automatic backups.

fsspec's backends turn a store's error into a plain ``OSError``. The store's own code remains only in the error's cause.
"""

from __future__ import annotations

import os
import re
from typing import Final

_MISSING_BUCKET: Final = re.compile(r"\(NoSuchBucket\)|ErrorCode:ContainerNotFound")  # from botocore and from Azure
_S3_UPLOAD: Final = re.compile(r"calling the (PutObject|UploadPart|\w+MultipartUpload) operation")
# botocore adds a checksum to each upload, which it sends in a trailer over HTTPS. Stores refuse that in many ways.
_REFUSED_CHECKSUM: Final = re.compile(
    "MissingContentLength|SHA256Mismatch|SignatureDoesNotMatch|NotImplemented|aws-chunked|checksum|content-sha256",
    re.IGNORECASE,
)
_CHECKSUM_VARIABLE: Final = "AWS_REQUEST_CHECKSUM_CALCULATION"


class StoreRefused(Exception):
    """Raised when tauraft itself refuses a server or its settings. The message has the remedy, and no secret."""


def is_missing_bucket(error: Exception) -> bool:
    """Return whether ``error`` says that the bucket does not exist, rather than a file or a folder in it."""
    return bool(_MISSING_BUCKET.search(_with_cause(error)))


def advice_for(error: Exception) -> str:
    """Return a remedy to append to the message about ``error``, or "" if none is known."""
    if is_missing_bucket(error):
        return "; check the bucket's name, or create the bucket"
    text = _with_cause(error)
    # sshfs passes every option on to asyncssh, even paramiko's and those with which automatic backups configure fsspec.
    if isinstance(error, TypeError) and "SSHClientConnectionOptions" in text:
        return "; the package sshfs has taken over this scheme, and lacks that option, so replace it with paramiko"
    if "Host key is not trusted" in text:  # from asyncssh, which sshfs uses
        return (
            "; if the server's key is right, add it with "
            "`mkdir -p ~/.ssh && ssh-keyscan -p PORT HOST >> ~/.ssh/known_hosts`"
        )
    if "Host key is revoked" in text:
        return "; known_hosts revokes the server's key, so the server needs a new one"
    # tauraft does not turn the checksums off itself, because a bucket with Object Lock requires them.
    if _S3_UPLOAD.search(text) and _REFUSED_CHECKSUM.search(text) and os.getenv(_CHECKSUM_VARIABLE) != "when_required":
        return f"; if the storage is not Amazon's and the key is right, set {_CHECKSUM_VARIABLE}=when_required"
    return ""


def _with_cause(error: Exception) -> str:
    return f"{error} {error.__cause__ or error.__context__}"
