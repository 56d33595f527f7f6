"""Reads a range in pages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.mvccpb import KeyValue
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Companion, OverlappedWork, Plan
from kvorum.client.results import Entry
from kvorum.client.rpc_methods import RANGE, RpcMethod
from kvorum.client.validation import check_int

_FIRST_PAGE_KEYS: Final = 64
_PAGE_KEYS: Final = 1000
"""Small pages let the client and the server work at the same time, and a member caches them."""
_LONG_RANGE_KEYS: Final = 50_000
_LONG_RANGE_PAGE_KEYS: Final = 10_000
"""etcd counts the rest of the range for each page, so a long range needs larger ones."""
_TARGET_PAGE_BYTES: Final = 1 << 20
"""The target size of a page. It is converted to a number of entries by their size in the previous
page."""
_PAGE_GROWTH_FACTOR: Final = 16


class _Page(NamedTuple):
    """A response with its size in bytes, for which protobuf would have to encode it again."""

    response: pb.RangeResponse
    size: int

    @classmethod
    def FromString(cls, raw: bytes) -> _Page:
        return cls(pb.RangeResponse.FromString(raw), len(raw))

    @property
    def header(self) -> pb.ResponseHeader:
        return self.response.header


_READ_PAGE: Final = RpcMethod(RANGE.path, _Page, retryable=True)


class RangePaginator:
    """A range that is read in pages, all at the same revision."""

    def __init__(
        self,
        view: SessionWithOptions,
        key_range: RequestRange,
        *,
        revision: int | None,
        limit: int | None,
        reverse: bool,
    ) -> None:
        self.revision = 0 if revision is None else check_int("revision", revision)
        """The revision of all pages. 0 before the first page, unless the caller specified one."""
        self._view = view
        self._has_read = False
        self._start, self._end = key_range
        self._remaining = None if limit is None else check_int("limit", limit)
        self._reverse = reverse
        self._page_size = _FIRST_PAGE_KEYS
        self._has_more = self._remaining != 0
        self._prefetched: Sequence[KeyValue] = ()

    @property
    def is_done(self) -> bool:
        return not (self._has_more or self._prefetched)

    def fetch_page(self) -> Plan[list[Entry[Any]]]:
        """Return the next page."""
        pairs = self._prefetched = self._prefetched or (yield from self._fetch(None))
        # Many callers stop within the first page, so the second is only read when it is needed.
        if not self._has_more or len(pairs) <= _FIRST_PAGE_KEYS:
            self._prefetched = ()
            return self._view.to_entries(pairs)
        decoding = OverlappedWork(partial(self._view.to_entries, pairs))
        self._prefetched = yield from self._fetch(decoding)
        return decoding.get_result()

    def _fetch(self, companion: Companion) -> Plan[Sequence[KeyValue]]:
        size = self._page_size if self._remaining is None else min(self._page_size, self._remaining)
        request = pb.RangeRequest(
            key=self._start, range_end=self._end, limit=size, revision=self.revision
        )
        if self._reverse:
            request.sort_order = pb.RangeRequest.DESCEND
        read = self._view.continue_read if self._has_read else self._view.read
        response, size = yield from read(_READ_PAGE, request, companion)
        self._has_read = True
        self.revision = self.revision or response.header.revision
        pairs = response.kvs
        if self._remaining is not None:
            self._remaining -= len(pairs)
        self._has_more = response.more and self._remaining != 0
        if self._has_more:
            self._advance(pairs[-1].key, size // len(pairs), response.count)
        return pairs

    def _advance(self, last_key: bytes, entry_bytes: int, keys_left: int) -> None:
        if self._reverse:
            self._end = last_key
        else:
            self._start = last_key + b"\0"  # no key can be between these two
        target_size = _TARGET_PAGE_BYTES // max(entry_bytes, 1)
        max_keys = _LONG_RANGE_PAGE_KEYS if keys_left > _LONG_RANGE_KEYS else _PAGE_KEYS
        self._page_size = max(1, min(target_size, self._page_size * _PAGE_GROWTH_FACTOR, max_keys))
