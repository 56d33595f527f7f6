"""The gRPC service etcdserverpb.KV."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from time import perf_counter
from typing import Final

from kvorum.common import errors, failpoint
from kvorum.common.errors import EtcdError
from kvorum.common.fair_queue import identify_client
from kvorum.common.request_error_log import log_request_error
from kvorum.common.scheduler import Job
from kvorum.common.types import Revision
from kvorum.http2.server import ServerCall
from kvorum.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum.member.api.rpc.unary import expect_single_request
from kvorum.member.backend import CorruptRecordError
from kvorum.member.ipc.sidecar_messages import LARGE_MESSAGE_BYTES
from kvorum.member.mvcc.kv_codec import decode_key
from kvorum.member.mvcc.store_reader import StoreSnapshot
from kvorum.member.server.consensus.linearizable_reads import ReadHandler
from kvorum.member.server.consensus.proposer import (
    Caller,
    abort_with_internal_error,
    send_error,
)
from kvorum.member.server.kv.latency_metrics import (
    NESTED_RANGE_WAIT,
    ReadLatencyRecorder,
    ResponseOrSize,
)
from kvorum.member.server.kv.quota import compute_quota_cost
from kvorum.member.server.kv.range_requests import (
    MORE_FIELD,
    ReadSteps,
    count_keys,
    encode_kvs,
    execute_get,
    has_default_order,
    has_revision_filters,
    is_simple_get,
    read_first_kvs,
    read_range,
)
from kvorum.member.server.kv.request_limits import (
    RangeStreamFiltersUnsupportedError,
    RangeStreamSortUnsupportedError,
)
from kvorum.member.server.kv.request_parser import parse_large_txn
from kvorum.member.server.kv.request_types import DeleteOp, KvRequest, PutOp, RangeOp
from kvorum.member.server.kv.txn import execute_read_txn
from kvorum.member.server.kv.txn_compares import MeteredReader, has_stored_input
from kvorum.member.server.kv.validate import (
    validate_in_steps,
    validate_range_request,
    validate_request,
)
from kvorum.member.server.server import Server
from kvorum.pb import etcdserverpb as pb
from kvorum.pb.varint import encode_varint
from kvorum.pb.wire_encoding import encode_delimited, encode_delimited_header, encode_int64_field

TXN_STEP_MEMORY_BYTES: Final = 384
"""The memory that a step or compare of a transaction needs until it has been applied."""
FIRST_CHUNK_PAIRS: Final = 10
"""Number of pairs in the first chunk of a RangeStream. The size of later chunks grows towards
``--max-request-bytes``."""


def _find_first_key(request: KvRequest) -> bytes:
    """Return the key of a request's first operation."""
    for step in request.steps:
        if isinstance(step, (PutOp, DeleteOp, RangeOp)):
            return step.key
    return b""


def _fits_memory_budget(caller: Caller, size: int) -> bool:
    """Whether the response fits in the memory budget now. If not, it must be repeated as a chunked
    read, which waits for memory."""
    return (
        size <= GUARANTEED_BYTES
        or not isinstance(caller, ServerCall)
        or caller.account.can_buffer_optional(size)
    )


def _read_range_at_revision(request: pb.RangeRequest, snapshot: StoreSnapshot) -> ReadSteps:
    return read_range(snapshot.at_revision(request.revision), request)


def _fail_call(call: ServerCall, context: str, error: Exception) -> None:
    if isinstance(error, EtcdError):
        send_error(call, error)
    else:
        abort_with_internal_error(call, context, error, log_request_error)


class KVService:
    """Range, RangeStream, Put, DeleteRange, Txn, Compact. Requests and responses of at least
    `LARGE_MESSAGE_BYTES` bytes are reported to the sidecar."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._store = server.state.store
        self._header = server.state.header
        self._quota = server.state.quota
        self._no_space = server.maintenance.no_space
        self._proposer = server.consensus.proposer
        self._reads = server.consensus.reads
        self._reads.on_read_failed = self._on_read_rejected
        self._slow_requests = server.maintenance.slow_requests
        self._slow_threshold = self._slow_requests.threshold
        self.read_latency = ReadLatencyRecorder(server.telemetry.server)
        self.scheduler = server.scheduler
        self._chunked_reads = server.state.chunked_reads
        self._auth = server.state.auth
        self._authenticator = server.authn.authenticator
        self._max_txn_ops = server.config.max_txn_ops
        self._max_txn_read_bytes = server.config.max_txn_read_bytes
        self._sampler = server.reporter.calls

    def range(self, call: ServerCall, request: pb.RangeRequest, message: bytes) -> None:
        validate_range_request(request)
        if request.serializable:
            self.authorize_and_serve_range(request, call)
        else:
            self._reads.read(self.authorize_and_serve_range, request, call)

    def authorize_and_serve_range(self, request: pb.RangeRequest, call: ServerCall) -> None:
        # The client has given up while its read was waiting. Skip the read, because a large
        # response would be wasted.
        if call.done:
            return
        if self._auth.enabled:
            try:
                self._authenticator.check_read_permission("range", request, call)
            except EtcdError as error:
                self.read_latency.record_rejection(self._reads.wait_seconds)
                send_error(call, error)
                return
        self.serve_range(request, call, self._reads.wait_seconds)

    def _on_read_rejected(self, callback: ReadHandler, waited: float) -> None:
        # Not ``is``, because Python creates a new object each time a method is looked up.
        if callback == self.authorize_and_serve_range:
            self.read_latency.record_rejection(waited)

    def serve_range(self, request: pb.RangeRequest, call: Caller, waited: float) -> None:
        """Respond to a range request. The caller's permission has already been checked, and the
        state is up to date."""
        is_get = is_simple_get(request)
        started_at = self.read_latency.start_range_timer(is_get=is_get)
        if is_get:
            try:
                message = execute_get(self._store, request, self._header.encode(self._store.rev))
            except EtcdError as error:
                self.read_latency.record_failure(started_at, waited)
                send_error(call, error)
                return
            except CorruptRecordError:
                message = b""
            # Otherwise, the general path waits for the repair, or for memory.
            if message and _fits_memory_budget(call, len(message)):
                call.reply(message)
                self._on_range_done(request, call, started_at, waited, True, message)
                return
        self._chunked_reads.submit_read(
            call,
            partial(_read_range_at_revision, request),
            on_done=partial(
                self._on_range_done, request, call, started_at or perf_counter(), waited, False
            ),
        )

    def _on_range_done(
        self,
        request: pb.RangeRequest,
        call: Caller,
        started_at: float,
        waited: float,
        is_get: bool,
        response: ResponseOrSize,
    ) -> None:
        if not response:
            self.read_latency.record_failure(started_at, waited)
            return
        seconds = self.read_latency.record_success(started_at, waited, is_get=is_get)
        if seconds > self._slow_threshold:
            self._slow_requests.record_slow_request(call, seconds, request, response, waited=waited)
        size = response if isinstance(response, int) else len(response)
        if size >= LARGE_MESSAGE_BYTES:
            self._sampler.record_large_message(call, "/etcdserverpb.KV/Range", request.key, size)

    def put(self, call: ServerCall, request: KvRequest, message: bytes) -> None:
        if not self._admit(call, request, "/etcdserverpb.KV/Put"):
            return
        validate_request(request, self._max_txn_ops)
        if request.is_simple_put():
            self._proposer.propose("put", request, call)
        else:
            self._authorize_and_execute("put", request, call)

    def delete_range(self, call: ServerCall, request: KvRequest, message: bytes) -> None:
        # The quota is not checked, because clients free space with deletes.
        validate_request(request, self._max_txn_ops)
        self._authorize_and_execute("delete_range", request, call)

    def txn(self, call: ServerCall, request: KvRequest | None, message: bytes) -> None:
        if request is None:
            steps = self._serve_large_txn(call, message)
            fail = partial(_fail_call, call, "a large transaction")
            self.scheduler.add(
                identify_client(call), Job(lambda: not call.done and next(steps), fail)
            )
        elif self._admit(call, request, "/etcdserverpb.KV/Txn"):
            validate_request(request, self._max_txn_ops)
            self._authorize_and_execute("txn", request, call)

    def _serve_large_txn(self, call: ServerCall, message: bytes) -> Iterator[bool]:
        """Yield whether there is more to do."""
        parser = parse_large_txn(message, self._max_txn_ops)
        try:
            while True:
                call.memory.add(next(parser) * TXN_STEP_MEMORY_BYTES)
                yield True
        except StopIteration as stop:
            request: KvRequest = stop.value
        for _ in validate_in_steps(request, self._max_txn_ops):
            yield True
        if self._admit(call, request, "/etcdserverpb.KV/Txn"):
            self._authorize_and_execute("txn", request, call)
        yield False

    def _admit(self, call: ServerCall, request: KvRequest, path: str) -> bool:
        """Return whether a request fits into the quota. As in etcd, this is checked before the
        request is validated."""
        if not (
            self._quota.has_headroom
            or self._no_space.admit_if_within_quota(call, compute_quota_cost(request))
        ):
            return False
        size = len(request.encoded)
        if size >= LARGE_MESSAGE_BYTES:
            self._sampler.record_large_message(call, path, _find_first_key(request), size)
        return True

    def _authorize_and_execute(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        """Call `_execute` if the caller has permission. Its errors and delays depend on the stored
        keys, so an unauthorized caller could discover key names by bisection."""
        try:
            self._authenticator.check_permission(kind, request, call)
        except EtcdError:
            if request.is_read_only() and request.is_serializable():
                raise
            # Another member may have just granted the permission.
            self._reads.read(partial(self._retry_authorization, kind), request, call)
        else:
            self._execute(kind, request, call)

    def _retry_authorization(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        if call.done:
            return
        try:
            self._authenticator.check_permission(kind, request, call)
            call.principal = self._authenticator.identify_caller(call)
            self._execute(kind, request, call)
        except EtcdError as error:
            send_error(call, error)

    def _execute(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        if request.is_read_only():
            if request.is_serializable():
                self._run_read_only_txn(request, call)
            else:
                self._reads.read(self._run_read_only_txn, request, call)
        elif self._max_txn_read_bytes and has_stored_input(request):
            self._check_cost_and_propose(kind, request, call)
        else:
            self._proposer.propose(kind, request, call)

    def _check_cost_and_propose(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        """Read what a write will read when it is applied, and propose it if that is within
        ``--max-txn-read-bytes``. Once it is in the log, every member must do that work while all
        later writes wait."""

        def read_input(snapshot: StoreSnapshot) -> ReadSteps:
            reader = MeteredReader(snapshot, self._max_txn_read_bytes)
            yield from reader.read_all_input(request)
            # So that one connection cannot put many such writes ahead of everybody else's.
            call.memory.charge(reader.read_bytes)
            return []

        propose = partial(self._proposer.propose, kind, request, call)
        self._chunked_reads.submit_read(_InternalRead(call, propose), read_input)

    def _run_read_only_txn(self, request: KvRequest, call: ServerCall) -> None:
        if call.done:
            return
        on_done = self.read_latency.start_read_txn_timer()
        try:
            if self._auth.enabled:
                self._authenticator.check_read_permission("txn", request, call)
        except EtcdError as error:
            send_error(call, error)
            on_done(b"")
            return
        store, max_bytes = self._store, self._max_txn_read_bytes
        self._chunked_reads.submit_read(
            call,
            lambda snapshot: execute_read_txn(store, snapshot, request, max_bytes),
            on_done=on_done,
        )

    def compact(self, call: ServerCall, request: pb.CompactionRequest, message: bytes) -> None:
        caller = _PhysicalCompactionCaller(call, self._server) if request.physical else call
        self._proposer.propose("compaction", request, caller)

    def range_stream(self, call: ServerCall) -> None:
        expect_single_request(
            call, pb.RangeRequest, lambda request: self._start_range_stream(call, request)
        )

    def _start_range_stream(self, call: ServerCall, request: pb.RangeRequest) -> None:
        validate_range_request(request)
        if not has_default_order(request):
            raise RangeStreamSortUnsupportedError
        if has_revision_filters(request):
            raise RangeStreamFiltersUnsupportedError
        stream = _RangeStream(self, self._server, call, request)
        if request.serializable:
            stream.start()
        else:
            self._reads.read(lambda _request, _caller: stream.start(), request, call)


class _InternalRead:
    """The caller of a read whose result is not the response to ``call``, but is needed to serve it.
    ``on_done`` is called when the steps are complete."""

    def __init__(self, call: ServerCall, on_done: Callable[[], None]) -> None:
        self.conn = identify_client(call)
        self._call = call
        self._on_done = on_done

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, message: bytes) -> None:
        self._on_done()

    def fail(self, code: int, message: str) -> None:
        self._call.fail(code, message)


class _PhysicalCompactionCaller:
    """Delays the response to a compaction until the space is free on disk."""

    def __init__(self, call: ServerCall, server: Server) -> None:
        self.principal = call.principal
        self._call = call
        self._server = server

    def reply(self, message: bytes) -> None:
        self._server.maintenance.compactions.call_when_finished(lambda: self._call.reply(message))

    def fail(self, code: int, message: str) -> None:
        # As in etcd, errors are delayed, too. So after "compacted", a client can rely on the
        # earlier compaction being complete on disk.
        self._server.maintenance.compactions.call_when_finished(
            lambda: self._call.fail(code, message)
        )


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
        self, service: KVService, server: Server, call: ServerCall, request: pb.RangeRequest
    ) -> None:
        self._service = service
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
        self._failpoint_delay = failpoint.FailpointDelay(self._schedule_next_chunk)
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
        if self._state.auth.enabled:
            self._server.authn.authenticator.check_read_permission("range", request, self._call)
            self._auth_revision = self._state.auth.revision
        if request.count_only:
            self._service.serve_range(
                request, _SingleMessageStreamCaller(self._call), NESTED_RANGE_WAIT
            )
            return
        request.limit = min(FIRST_CHUNK_PAIRS, self._max_pairs)
        self._call.on_writable = self._schedule_next_chunk
        self.step()

    def _schedule_next_chunk(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self._service.scheduler.add(identify_client(self._call), self)

    def step(self) -> bool:
        """Start to read the next chunk, if it can be sent."""
        self._is_busy = self._call.can_write(self._chunk_size) and not (
            failpoint.active and self._failpoint_delay.should_wait("beforeRangeStreamChunk")
        )
        if self._is_busy:
            if self._auth_revision and self._auth_revision != self._state.auth.revision:
                raise errors.AuthOldRevision
            self._state.chunked_reads.submit_read(
                _InternalRead(self._call, self._send_chunk),
                self._read_chunk,
                on_done=partial(self._record_latency, perf_counter()),
            )
        return False  # the client's other streams come first

    def fail(self, error: Exception) -> None:
        _fail_call(self._call, "a RangeStream", error)

    def _record_latency(self, started_at: float, response: ResponseOrSize) -> None:
        if response:
            self._service.read_latency.record_success(started_at, NESTED_RANGE_WAIT, is_get=False)
        else:
            self._service.read_latency.record_failure(started_at, NESTED_RANGE_WAIT)

    def _read_chunk(self, current: StoreSnapshot) -> ReadSteps:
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
        size = sum(1 + len(encode_varint(len(kv))) + len(kv) for kv in kvs)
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
