"""Reads many keys in pages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvorum.client.rpc_methods import RANGE
from kvorum.common.key_ranges import get_prefix_range_end
from kvorum.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from kvorum.cli.ctl.connection import Connection

_KEYS_ONLY_PAGE_SIZE: Final = 10_000
_PAGE_SIZE: Final = 500
"""The number of keys on a page without and with their values, which may be large."""


def iter_range_pages(
    connection: Connection, prefix: bytes, *, keys_only: bool = False, revision: int = 0
) -> Iterator[pb.RangeResponse]:
    """Read all keys with a prefix in pages, as of one revision. By default, this is the newest."""
    start = prefix or b"\0"
    while True:
        request = pb.RangeRequest(
            key=start,
            range_end=get_prefix_range_end(prefix),
            limit=_KEYS_ONLY_PAGE_SIZE if keys_only else _PAGE_SIZE,
            revision=revision,
            keys_only=keys_only,
        )
        page = connection.request(RANGE, request)
        yield page
        if not page.more:
            return
        revision = revision or page.header.revision
        start = page.kvs[-1].key + b"\0"
