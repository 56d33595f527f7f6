"""KV.RangeStream, which sends a range in many messages."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Final

from kvorum._common import errors, failpoint
from kvorum._common.errors import EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.types import Revision
from kvorum._member.api.rpc.unary import fail_call
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.consensus.proposer import (
    Caller,
    send_error,
)
from kvorum._member.server.kv.range_requests import (
    MORE_FIELD,
    ReadSteps,
    count_keys,
    encode_kvs,
    has_default_order,
    has_revision_filters,
    read_first_kvs,
)
from kvorum._member.server.kv.request_limits import (
    RangeStreamFiltersUnsupportedError,
    RangeStreamSortUnsupportedError,
)
from kvorum._member.server.kv.validate import (
    validate_range_request,
)
from kvorum._member.server.responses.chunked_reads import InternalRead
from kvorum._member.server.responses.latency_metrics import (
    NESTED_RANGE_WAIT,
    ResponseOrSize,
)
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.varint import varint_size
from kvorum._wire.pb.wire_encoding import (
    encode_delimited,
    encode_delimited_header,
    encode_int64_field,
)

FIRST_CHUNK_PAIRS: Final = 10
"""Number of pairs in the first chunk of a RangeStream. The size of later chunks grows towards
``--max-request-bytes``."""


RangeServer = Callable[[pb.RangeRequest, Caller, float], None]
"""See `KVService.serve_range`."""


def start_range_stream(
    server: Server, serve_range: RangeServer, call: ServerCall, request: pb.RangeRequest
) -> None:
    """Serve a RangeStream. Raises EtcdError if the request is invalid."""
    validate_range_request(request)
    if not has_default_order(request):
        raise RangeStreamSortUnsupportedError
    if has_revision_filters(request):
        raise RangeStreamFiltersUnsupportedError
    stream = _RangeStream(server, serve_range, call, request)
    if request.serializable:
        stream.start()
    else:
        server.consensus.reads.read(lambda _request, _caller: stream.start(), None, call)


class _SingleMessageStreamCaller:
    """The caller of a range whose whole response is one message of a stream."""

    def __init__(self, call: ServerCall) -> None:
        self.conn = call.conn
        self.principal = call.principal
        self._call = call

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, message: bytes) -> None:
        self._call.send(encode_delimited(1, message))
        self._call.finish()

    def fail(self, code: int, message: str) -> None:
        self._call.fail(code, message)


class _RangeStream:
    """Sends a range in chunks, as fast as the client reads. All chunks are from the same
    revision."""

    def __init__(
        self, server: Server, serve_range: RangeServer, call: ServerCall, request: pb.RangeRequest
    ) -> None:
        self._serve_range = serve_range
        self._server = server
        self._state = server.state
        self._call = call
        self._request = request
        self._max_pairs = request.limit if request.limit > 0 else 1 << 62
        self._sent_pairs = 0
        self._chunk_size = 0  # estimated size of the next chunk
        self._revision = Revision(0)
        # The auth revision at which the caller was checked, or 0 if authentication is disabled.
        self._auth_revision = 0
        self._failpoint_delay = failpoint.FailpointDelay()
        self._is_busy = False  # the next chunk is scheduled, or is being read
        # The chunk that was read: its pairs, whether more follow, and how many, if it is the last.
        self._kvs: list[bytes] = []
        self._has_more = False
        self._remaining_count = 0

    def start(self) -> None:
        if not self._call.done:
            try:
                self._authorize_and_start()
            except EtcdError as error:
                send_error(self._call, error)

    def _authorize_and_start(self) -> None:
        request = self._request
        self._authorize()
        if request.count_only:
            self._serve_range(request, _SingleMessageStreamCaller(self._call), NESTED_RANGE_WAIT)
            return
        request.limit = min(FIRST_CHUNK_PAIRS, self._max_pairs)
        self._call.on_writable = self._schedule_next_chunk
        self.step()

    def _authorize(self) -> None:
        """Check the caller once authentication is enabled. As in etcd, any later change to users or
        roles fails the call."""
        auth = self._state.auth
        if self._auth_revision and self._auth_revision != auth.revision:
            raise errors.AuthOldRevision
        if auth.enabled and not self._auth_revision:
            authenticator = self._server.authn.authenticator
            authenticator.check_read_permission("range", self._request, self._call)
            self._auth_revision = auth.revision

    def _schedule_next_chunk(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self._server.scheduler.add(identify_client(self._call), self)

    def step(self) -> bool:
        """Start to read the next chunk, if it can be sent."""
        self._is_busy = self._call.can_write(self._chunk_size) and not (
            failpoint.active
            and self._failpoint_delay.should_wait(
                self._schedule_next_chunk, "beforeRangeStreamChunk"
            )
        )
        if self._is_busy:
            self._state.chunked_reads.submit_read(
                InternalRead(self._call, self._send_chunk),
                self._read_chunk,
                on_done=partial(self._record_latency, perf_counter()),
            )
        return False  # the client's other streams come first

    def fail(self, error: Exception) -> None:
        fail_call(self._call, "a RangeStream", error)

    def _record_latency(self, started_at: float, response: ResponseOrSize) -> None:
        self._server.consensus.read_latency.record_range(
            perf_counter() - started_at, NESTED_RANGE_WAIT, succeeded=bool(response)
        )

    def _read_chunk(self, current: StoreSnapshot) -> ReadSteps:
        self._authorize()  # only now, because the read may have waited for its turn
        request = self._request
        snapshot = current.at_revision(request.revision)
        if not self._sent_pairs:
            self._revision = current.rev
        self._remaining_count = 0
        kvs, self._has_more = yield from read_first_kvs(snapshot, request)
        if self._has_more and self._sent_pairs + len(kvs) == self._max_pairs:
            # The limit excludes the remaining pairs, but the count includes them.
            count = yield from count_keys(snapshot, request)
            self._remaining_count = count - len(kvs)
        self._kvs = kvs
        return []

    def _send_chunk(self) -> None:
        """Send the chunk that was read. If it is too large for now, it is read again later."""
        request, kvs = self._request, self._kvs
        self._kvs, self._is_busy = [], False
        self._chunk_size = sum(map(len, kvs))
        if not self._call.can_write(self._chunk_size):
            return
        # The first chunk may be from the newest revision. All later ones must be from the same one.
        if request.revision <= 0:
            request.revision = self._revision
        self._sent_pairs += len(kvs)
        is_last = not self._has_more or self._sent_pairs == self._max_pairs
        header = trailer = b""
        if is_last:
            header = self._state.header.encode(self._revision)
            count = encode_int64_field(4, self._sent_pairs + self._remaining_count)
            trailer = MORE_FIELD + count if self._has_more else count
        size = sum(1 + varint_size(len(kv)) + len(kv) for kv in kvs)
        prefix = encode_delimited_header(1, len(header) + size + len(trailer))
        self._call.send(encode_kvs(kvs, before=prefix + header, after=trailer))
        if is_last:
            self._call.finish()
            return
        request.key = decode_key(kvs[-1]) + b"\0"
        request.limit = min(
            self._compute_next_limit(len(kvs), size), self._max_pairs - self._sent_pairs
        )
        self._schedule_next_chunk()

    def _compute_next_limit(self, limit: int, size: int) -> int:
        """Return the number of pairs for the next chunk. It is doubled or halved if the last chunk
        was much smaller or larger than the target size."""
        target_bytes = self._server.config.max_request_bytes
        if size < target_bytes // 2:
            return limit * 2
        return max(1, limit // 2) if size > target_bytes * 2 else limit
