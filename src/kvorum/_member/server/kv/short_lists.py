"""Serves a list of a few keys without steps, which would take as long as reading them."""

from __future__ import annotations

from typing import Final

from kvorum._member.mvcc.index.key_index import live_revisions
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.kv.range_requests import (
    MORE_FIELD,
    encode_kvs,
    has_default_order,
    has_revision_filters,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_int64_field

MAX_SHORT_LIST_KEYS: Final = 64
MAX_SHORT_LIST_BYTES: Final = 32 << 10
"""A larger list is read again in steps, so this much work may be wasted."""


def is_short_list(request: pb.RangeRequest) -> bool:
    """Whether a request asks for the first few keys of a range as they are now, with values."""
    return (
        0 < request.limit <= MAX_SHORT_LIST_KEYS
        and not (request.revision or request.keys_only or request.count_only)
        and has_default_order(request)
        and not has_revision_filters(request)
    )


def try_short_list(store: StoreReader, request: pb.RangeRequest, header: bytes) -> bytes:
    """Return ``header``, followed by fields 2 to 4 of the RangeResponse. Return b"" if that takes
    more than one batch of the index, or of the records."""
    snapshot, key, end, limit = store.snapshot(), request.key, request.range_end, request.limit
    count = snapshot.get_known_count(key, end)
    if not count:
        return b"" if count is None else header
    wanted = min(count, limit)
    revs = live_revisions(next(snapshot.iter_batches(key, end, limit))[1])[:wanted]
    if len(revs) < wanted:
        return b""
    records = store.reader.get_revisions(revs, MAX_SHORT_LIST_BYTES, cached=True)
    if len(records) < wanted:
        return b""
    trailer = (MORE_FIELD if count > limit else b"") + encode_int64_field(4, count)
    return encode_kvs(records, before=header, after=trailer)
