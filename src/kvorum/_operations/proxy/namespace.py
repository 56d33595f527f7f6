"""Adds the ``--namespace`` prefix to the keys in requests, and removes it from those in responses.
Each function modifies a single message from `iter_nested_messages`."""

from __future__ import annotations

from typing import Any

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb


def add_prefix(prefix: bytes, message: Any) -> None:
    """Add the prefix to a key, a range, or the name of a lock or an election."""
    if getattr(message, "key", b""):  # an empty key stays empty, so that the member rejects it
        message.key = prefix + message.key
    if hasattr(message, "name"):
        message.name = prefix + message.name
    if end := getattr(message, "range_end", b""):
        message.range_end = get_prefix_range_end(prefix) if end == b"\0" else prefix + end


def remove_prefix(prefix: bytes, message: Any) -> None:
    """Remove the prefix, and hide the keys of a lease that do not have it."""
    if isinstance(message, pb.LeaseTimeToLiveResponse):
        message.keys[:] = [key[len(prefix) :] for key in message.keys if key.startswith(prefix)]
    for name in ("key", "name"):
        if hasattr(message, name):
            setattr(message, name, getattr(message, name).removeprefix(prefix))
