"""Tells the keys of a lock's contenders from other keys below its name.

etcd's protocol counts every key there as a contender. This client skips those of nested names, so
that ``a/b`` does not make ``a`` wait. Skipping any others could let it take a lock that another
kind of client holds, so they are reported instead.

The keys must come from a watch or a read with values: etcd 3.7 omits leases from keys-only reads.
"""

from __future__ import annotations

import logging
import os
import re
import socket
from typing import TYPE_CHECKING, Any, Final

from kvorum.client.errors import InvalidRequest
from kvorum.client.namespace import key_to_bytes, key_to_str

if TYPE_CHECKING:
    from kvorum.client.results import Entry, StrOrBytes

log: Final = logging.getLogger("kvorum.client")

SCHEDULE_SUFFIX: Final = ".schedule"
"""Follows the name of a leader job in the key of its schedule."""

_READ_WRITE_SUFFIX: Final = re.compile("(read|write)/-?[0-9a-f]+")
_READ_WRITE_VALUE: Final = b'{"kvorum": "read-write-lock"'
"""How a `ReadWriteLock` describes its keys. Those of Go and of earlier releases are empty."""
_NO_LOCK_VALUE: Final = re.compile(rb'{"kvorum": "(queue|barrier|partitions)"')
"""How the recipes that are no locks describe their keys."""


def get_host_and_pid() -> str:
    """Return the name of this host and process. As the value of a contender's key, it shows who
    holds a lock, and that the key belongs to one."""
    return f"{socket.gethostname()} {os.getpid()}"


def is_host_and_pid(value: bytes) -> bool:
    return bool(re.fullmatch(rb"[\w.-]{1,255} [1-9]\d{0,9}", value))


def belongs_to_other_name(entry: Entry[Any], name: StrOrBytes) -> bool:
    """Whether a lock with this name must skip a key below it. Data without a lease is not skipped,
    because it would block etcd's clients forever.

    The lock ``a/read`` and the readers of ``a`` share a folder, and only their values differ. An
    empty value could be either, so it counts for both names.
    """
    suffix = _get_suffix(entry, name)
    if not entry.lease:
        return suffix.endswith(SCHEDULE_SUFFIX)
    is_read_write = entry.raw.startswith(_READ_WRITE_VALUE)
    if _READ_WRITE_SUFFIX.fullmatch(suffix):
        return bool(entry.raw) and not is_read_write
    return "/" in suffix or is_read_write or bool(_NO_LOCK_VALUE.match(entry.raw))


def check_has_lease(entry: Entry[Any], name: StrOrBytes) -> None:
    """Raise InvalidRequest if a key below the name has no lease, because it would never leave."""
    if not entry.lease:
        text = key_to_str(key_to_bytes(name))
        raise InvalidRequest(
            f"the key {entry.key!r} would block {text!r} forever, because it is below that name and"
            " has no lease: move or delete the key, or choose a name with no data below it"
        )


def is_contender(entry: Entry[Any], name: StrOrBytes) -> bool:
    """Whether a key below the name is named after its lease, or belongs to a read-write lock. Go's
    ``RWMutex`` names its keys after the time."""
    suffix = _get_suffix(entry, name)
    return suffix == f"{entry.lease:x}" or bool(_READ_WRITE_SUFFIX.fullmatch(suffix))


def _get_suffix(entry: Entry[Any], name: StrOrBytes) -> str:
    return entry.key.removeprefix(key_to_str(key_to_bytes(name)) + "/")


def warn_about_foreign_key(entry: Entry[Any], name: StrOrBytes) -> None:
    """Explain a wait for data with a TTL."""
    log.warning(
        "%r waits until the key %r is deleted, because it is below that name", name, entry.key
    )
