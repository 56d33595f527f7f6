"""Adds the ``--namespace`` to the keys in requests, and removes it from those in responses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from kvorum.common.keyranges import end_of
from kvorum.common.pb import etcdserverpb as pb


def parts(message: Message) -> Iterator[Any]:
    """Iterate over a message and all messages inside it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in [value] if isinstance(value, Message) else value:
                yield from parts(inner)


def enter(prefix: bytes, request: Message) -> None:
    """Add the prefix to all keys, and to the names of locks and elections."""
    for part in parts(request):
        if getattr(part, "key", b""):  # an empty key stays empty, so that the member rejects it
            part.key = prefix + part.key
        if hasattr(part, "name"):
            part.name = prefix + part.name
        if end := getattr(part, "range_end", b""):
            part.range_end = end_of(prefix) if end == b"\0" else prefix + end


def leave(prefix: bytes, response: Message) -> None:
    """Remove the prefix again, and hide the keys of a lease that do not have it."""
    for part in parts(response):
        if isinstance(part, pb.LeaseTimeToLiveResponse):
            part.keys[:] = [key[len(prefix) :] for key in part.keys if key.startswith(prefix)]
        for name in ("key", "name"):
            if hasattr(part, name):
                setattr(part, name, getattr(part, name).removeprefix(prefix))
