"""Builds WatchResponse messages as bytes.

A response consists of its header field, its watch_id field, and a body with all other fields, in
field order. Watchers that receive the same events share the header and the body.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common.types import Revision
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field

CREATED_FIELD: Final = b"\x18\x01"
CANCELED_FIELD: Final = b"\x20\x01"
FRAGMENT_FIELD: Final = b"\x38\x01"
_EVENT_TAG: Final = b"\x5a"  # WatchResponse.events
_DELETE_TYPE_FIELD: Final = b"\x08\x01"  # Event.type
_KV_TAG: Final = b"\x12"
_PREV_KV_TAG: Final = b"\x1a"
_MOD_REVISION_TAG: Final = b"\x18"  # KeyValue.mod_revision

# The first bytes of an event depend only on the length of the record, so they are cached for short
# records.
_MAX_CACHED_RECORD_BYTES: Final = 1 << 12


def _encode_put_prefix(size: int) -> bytes:
    """Return the bytes of a put event that precede a record of ``size`` bytes."""
    length = encode_varint(size)
    return b"%b%b%b%b" % (_EVENT_TAG, encode_varint(1 + len(length) + size), _KV_TAG, length)


_put_prefix_cache: Final[dict[int, bytes]] = {}  # by size, filled when needed


def encode_watch_id(id: int) -> bytes:
    return encode_int64_field(2, id)


def encode_put_event(kv: bytes) -> bytes:
    """Encode the ``events`` field for a put, without the previous record."""
    size = len(kv)
    prefix = _put_prefix_cache.get(size)
    if prefix is None:
        prefix = _encode_put_prefix(size)
        if size < _MAX_CACHED_RECORD_BYTES:
            _put_prefix_cache[size] = prefix
    return prefix + kv


def encode_put_event_with_prev(kv: bytes, prev: bytes) -> bytes:
    """Encode the ``events`` field for a put, with the record that it replaced."""
    kv_prefix, prev_prefix = (
        _KV_TAG + encode_varint(len(kv)),
        _PREV_KV_TAG + encode_varint(len(prev)),
    )
    length = encode_varint(len(kv_prefix) + len(kv) + len(prev_prefix) + len(prev))
    return b"%b%b%b%b%b%b" % (_EVENT_TAG, length, kv_prefix, kv, prev_prefix, prev)


def encode_delete_event(tombstone: bytes, rev: int, prev: bytes | None) -> bytes:
    """Encode the ``events`` field for a delete.

    A stored tombstone contains only the key. As in etcd, the revision is added here.
    """
    kv = b"%b%b%b" % (tombstone, _MOD_REVISION_TAG, encode_varint(rev))
    body = b"%b%b%b%b" % (_DELETE_TYPE_FIELD, _KV_TAG, encode_varint(len(kv)), kv)
    return encode_delimited(11, body if prev is None else body + encode_delimited(3, prev))


def encode_cancel_body(
    *, created: bool = False, compact_rev: Revision | None = None, reason: str = ""
) -> bytes:
    """Return the body of a response that ends a watch or refuses to create one.

    As in etcd, ``created`` is also set in the latter case.
    """
    body = CREATED_FIELD + CANCELED_FIELD if created else CANCELED_FIELD
    if compact_rev is not None:
        body += encode_int64_field(5, compact_rev)
    return body + encode_delimited(6, reason.encode()) if reason else body


def split_into_fragments(prefix: bytes, events: Sequence[bytes], limit: int) -> list[bytes]:
    """Split a response between its events into fragments of less than ``limit`` bytes.

    A single event can exceed the limit. ``prefix`` is the header and the watch_id field. All
    fragments except the last are marked with ``fragment``, so a response that is not split has no
    mark.
    """
    message = prefix + b"".join(events)
    if len(message) < limit or len(events) < 2:
        return [message]
    prefix += FRAGMENT_FIELD
    fragments: list[bytes] = []
    start, size = 0, len(prefix)
    for i, event in enumerate(events):
        # Each fragment contains at least one event, however large it is.
        if i > start and size + len(event) >= limit:
            fragments.append(prefix + b"".join(events[start:i]))
            start, size = i, len(prefix)
        size += len(event)
    # The last fragment has no mark, which tells the client that the response is complete.
    fragments.append(prefix[: -len(FRAGMENT_FIELD)] + b"".join(events[start:]))
    return fragments
