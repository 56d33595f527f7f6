"""Reads many keys in pages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import RANGE

if TYPE_CHECKING:
    from kvorum._cli.ctl.connection import Connection

_FIRST_PAGE_KEYS: Final = 16
_MAX_PAGE_KEYS: Final = 500
_MAX_KEYS_ONLY_PAGE_KEYS: Final = 10_000
"""Pages with values are shorter, because the next values may be much larger than the last ones."""
_TARGET_PAGE_BYTES: Final = 4 << 20
"""A page must arrive within the timeout of one request."""


def iter_range_pages(
    connection: Connection, prefix: bytes, *, keys_only: bool = False, revision: int = 0
) -> Iterator[pb.RangeResponse]:
    """Read all keys with a prefix in pages, as of one revision. By default, this is the newest."""
    start, limit = prefix or b"\0", _FIRST_PAGE_KEYS
    max_keys = _MAX_KEYS_ONLY_PAGE_KEYS if keys_only else _MAX_PAGE_KEYS
    while True:
        request = pb.RangeRequest(
            key=start,
            range_end=get_prefix_range_end(prefix),
            limit=limit,
            revision=revision,
            keys_only=keys_only,
        )
        page = connection.request(RANGE, request)
        yield page
        if not page.more:
            return
        revision = revision or page.header.revision
        start = page.kvs[-1].key + b"\0"
        fitting_keys = _TARGET_PAGE_BYTES * len(page.kvs) // page.ByteSize()
        limit = max(1, min(fitting_keys, max_keys))
