"""Adds the ``--namespace`` to the keys in requests, and removes it from those in responses. These
functions change one of the `messages.parts`."""

from __future__ import annotations

from typing import Any

from kvorum.common.keyranges import end_of
from kvorum.common.pb import etcdserverpb as pb


def add_prefix(prefix: bytes, part: Any) -> None:
    """Add the prefix to a key, a range, or the name of a lock or an election."""
    if getattr(part, "key", b""):  # an empty key stays empty, so that the member rejects it
        part.key = prefix + part.key
    if hasattr(part, "name"):
        part.name = prefix + part.name
    if end := getattr(part, "range_end", b""):
        part.range_end = end_of(prefix) if end == b"\0" else prefix + end


def remove_prefix(prefix: bytes, part: Any) -> None:
    """Remove the prefix again, and hide the keys of a lease that do not have it."""
    if isinstance(part, pb.LeaseTimeToLiveResponse):
        part.keys[:] = [key[len(prefix) :] for key in part.keys if key.startswith(prefix)]
    for name in ("key", "name"):
        if hasattr(part, name):
            setattr(part, name, getattr(part, name).removeprefix(prefix))
