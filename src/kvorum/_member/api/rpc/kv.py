"""The gRPC service etcdserverpb.KV."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from time import perf_counter
from typing import Final

from kvorum._common.errors import Code, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.scheduler import Job
from kvorum._member.api.rpc.kv_observer import KVObserver
from kvorum._member.api.rpc.range_stream import start_range_stream
from kvorum._member.api.rpc.unary import expect_single_request, fail_call
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.consensus.proposer import Caller, send_error
from kvorum._member.server.kv.quota import compute_quota_cost
from kvorum._member.server.kv.range_requests import (
    ReadSteps,
    execute_get,
    is_simple_get,
    read_range,
)
from kvorum._member.server.kv.request_parser import parse_large_txn
from kvorum._member.server.kv.request_types import KvRequest, RangeOp
from kvorum._member.server.kv.short_lists import is_short_list, try_short_list
from kvorum._member.server.kv.txn import execute_read_txn
from kvorum._member.server.kv.txn_compares import MeteredReader, has_stored_input
from kvorum._member.server.kv.validate import (
    validate_in_steps,
    validate_range_request,
    validate_request,
)
from kvorum._member.server.responses.chunked_reads import InternalRead, ReadStepsFactory
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum._wire.pb import etcdserverpb as pb

TXN_STEP_MEMORY_BYTES: Final = 384
"""The memory that a step or compare of a transaction needs until it has been applied."""


def _fits_memory_budget(caller: Caller, size: int) -> bool:
    """Whether the response fits in the memory budget now. If not, it must be repeated as a chunked
    read, which waits for memory."""
    return (
        size <= GUARANTEED_BYTES
        or not isinstance(caller, ServerCall)
        or caller.account.can_buffer_optional(size)
    )


def _check_and_start(
    check: Callable[[], None], make_steps: ReadStepsFactory, snapshot: StoreSnapshot
) -> ReadSteps:
    check()
    return make_steps(snapshot)


def _read_range_at_revision(request: pb.RangeRequest, snapshot: StoreSnapshot) -> ReadSteps:
    return read_range(snapshot.at_revision(request.revision), request)


class KVService:
    """Range, RangeStream, Put, DeleteRange, Txn and Compact. A handler may raise `EtcdError`, which
    the caller then receives. `Responder` replies to a proposed request once it has been applied."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._events = server.events
        self._store = server.state.store
        self._header = server.state.header
        self._quota = server.state.quota
        self._no_space = server.maintenance.no_space
        self._proposer = server.consensus.proposer
        self._linearizable_reads = server.consensus.reads
        self._read_latency = server.consensus.read_latency
        self._chunked_reads = server.state.chunked_reads
        self._auth = server.state.auth
        self._authenticator = server.authn.authenticator
        self._max_txn_ops = server.config.max_txn_ops
        self._max_txn_read_bytes = server.config.max_txn_read_bytes
        self._observer = KVObserver(server)

    # Range

    def range(self, call: ServerCall, request: pb.RangeRequest, message: bytes) -> None:
        validate_range_request(request)
        if request.serializable or self._linearizable_reads.can_skip(call):
            self._authorize_and_serve_range(request, call)
        else:
            self._linearizable_reads.read(self._authorize_and_serve_range, request, call)

    def _authorize_and_serve_range(self, request: pb.RangeRequest, call: ServerCall) -> None:
        if call.done:  # the client has given up while its read was waiting
            return
        if self._authorize_read("range", request, call):
            self.serve_range(request, call, self._linearizable_reads.wait_seconds)
        else:
            self._read_latency.record_rejection(self._linearizable_reads.wait_seconds)

    def serve_range(self, request: pb.RangeRequest, call: Caller, waited: float) -> None:
        """Respond to a range that has waited ``waited`` seconds. The caller's permission has
        already been checked, and the state is up to date."""
        started_at = perf_counter()
        response = self._try_at_once(request, call)
        if response:
            call.reply(response)
            self._observer.on_range_done(request, call, started_at, waited, response)
        else:
            self._chunked_reads.submit_read(
                call,
                self._guard_read("range", request, call, partial(_read_range_at_revision, request)),
                on_done=partial(self._observer.on_range_done, request, call, started_at, waited),
            )

    def _try_at_once(self, request: pb.RangeRequest, call: Caller) -> bytes:
        """Return the response for a single key or a short list. Return b"" to leave it to the
        general path, which reports errors, and waits for a repair or for memory."""
        store = self._store
        try:
            if is_simple_get(request):
                response = execute_get(store, request, self._header.encode(store.rev))
                if (on_key_read := self._events.on_key_read) is not None and request.revision <= 0:
                    on_key_read(request.key)
            elif is_short_list(request):
                response = try_short_list(store, request, self._header.encode(store.rev))
            else:
                return b""
        except (EtcdError, CorruptRecordError):
            return b""
        return response if _fits_memory_budget(call, len(response)) else b""

    def _authorize_read(
        self, kind: str, request: pb.RangeRequest | KvRequest, call: ServerCall
    ) -> bool:
        """Return whether the caller may read this. If not, the call has failed."""
        if self._auth.enabled:
            try:
                self._authenticator.check_read_permission(kind, request, call)
            except EtcdError as error:
                send_error(call, error)
                return False
        return True

    def _guard_read(
        self,
        kind: str,
        request: pb.RangeRequest | KvRequest,
        call: Caller,
        make_steps: ReadStepsFactory,
    ) -> ReadStepsFactory:
        """Make a permitted read check again if users or roles change before it starts. It can wait
        behind the client's other reads for any time, and then sees the newest values."""
        checked_revision = self._auth.revision if self._auth.enabled else 0
        # A compiled inner function would form a cycle, and keep the request in memory.
        check = partial(self._check_again, kind, request, call, checked_revision)
        return partial(_check_and_start, check, make_steps)

    def _check_again(
        self, kind: str, request: pb.RangeRequest | KvRequest, call: Caller, checked_revision: int
    ) -> None:
        auth = self._auth
        if auth.enabled and auth.revision != checked_revision:
            principal = auth.renew_principal(call.principal)
            self._authenticator.permissions.check(kind, request, principal)

    def range_stream(self, call: ServerCall) -> None:
        start = partial(start_range_stream, self._server, self.serve_range, call)
        expect_single_request(call, pb.RangeRequest, start)

    # Put, DeleteRange and Txn

    def put(self, call: ServerCall, request: KvRequest, message: bytes) -> None:
        if not self._check_quota(call, request, "/etcdserverpb.KV/Put"):
            return
        validate_request(request, self._max_txn_ops)
        if request.is_simple_put():
            self._proposer.propose("put", request, call)  # its permission is checked when applied
        else:
            self._authorize_and_serve("put", request, call)

    def delete_range(self, call: ServerCall, request: KvRequest, message: bytes) -> None:
        # The quota is not checked, because clients free space with deletes.
        validate_request(request, self._max_txn_ops)
        self._authorize_and_serve("delete_range", request, call)

    def txn(self, call: ServerCall, request: KvRequest | None, message: bytes) -> None:
        """`StateMachine` executes a transaction that writes. ``request`` is None if it is too large
        to be parsed at once."""
        if request is None:
            self._start_large_txn(call, message)
        elif self._check_quota(call, request, "/etcdserverpb.KV/Txn"):
            validate_request(request, self._max_txn_ops)
            self._authorize_and_serve("txn", request, call)

    def _authorize_and_serve(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        """Call `_read_or_propose` if the caller has permission. Its errors and delays depend on the
        stored keys, so an unauthorized caller could discover key names by bisection."""
        try:
            self._authenticator.check_permission(kind, request, call)
        except EtcdError:
            if request.is_read_only() and request.is_serializable():
                raise
            # Another member may have just granted the permission.
            self._linearizable_reads.read(partial(self._retry_authorization, kind), request, call)
        else:
            self._read_or_propose(kind, request, call)

    def _read_or_propose(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        if request.is_read_only():
            if request.is_serializable() or self._linearizable_reads.can_skip(call):
                self._run_read_only_txn(request, call)
            else:
                self._linearizable_reads.read(self._run_read_only_txn, request, call)
        elif self._max_txn_read_bytes and has_stored_input(request):
            # It has a compare of values, leases or a range, or it keeps a value.
            self._check_cost_and_propose(kind, request, call)
        else:
            self._proposer.propose(kind, request, call)

    def _check_quota(self, call: ServerCall, request: KvRequest, path: str) -> bool:
        """Return whether a request fits into the quota. If not, the call fails. As in etcd, this
        comes before the validation, except for large transactions."""
        if not (
            self._quota.has_headroom
            or self._no_space.admit_if_within_quota(call, compute_quota_cost(request))
        ):
            return False
        self._observer.on_write_admitted(call, path, request)
        return True

    def _retry_authorization(self, kind: str, request: KvRequest, call: ServerCall) -> None:
        if call.done:
            return
        try:
            self._authenticator.check_permission(kind, request, call)
            call.principal = self._authenticator.identify_caller(call)
            self._read_or_propose(kind, request, call)
        except EtcdError as error:
            send_error(call, error)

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

        # This runs when `read_input` has finished, which is usually at once.
        propose = partial(self._proposer.propose, kind, request, call)
        self._chunked_reads.submit_read(InternalRead(call, propose), read_input)

    def _run_read_only_txn(self, request: KvRequest, call: ServerCall) -> None:
        if call.done:
            return
        on_done = partial(self._read_latency.record_read_txn, perf_counter())
        if not self._authorize_read("txn", request, call):
            on_done(b"")
            return
        store, max_bytes = self._store, self._max_txn_read_bytes
        make_steps = self._guard_read(
            "txn",
            request,
            call,
            lambda snapshot: execute_read_txn(store, snapshot, request, max_bytes),
        )
        self._chunked_reads.submit_read(call, make_steps, on_done=on_done)
        on_key_read = self._events.on_key_read
        if on_key_read is not None:
            for step in request.steps:
                if isinstance(step, RangeOp) and step.is_simple_get and step.revision <= 0:
                    on_key_read(step.key)

    def _start_large_txn(self, call: ServerCall, message: bytes) -> None:
        steps = self._serve_large_txn(call, message)
        fail = partial(fail_call, call, "a large transaction")
        job = Job(lambda: not call.done and next(steps), fail)
        self._server.scheduler.add(identify_client(call), job)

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
        if self._check_quota(call, request, "/etcdserverpb.KV/Txn"):
            self._authorize_and_serve("txn", request, call)
        yield False

    # Compact

    def compact(self, call: ServerCall, request: pb.CompactionRequest, message: bytes) -> None:
        caller = _PhysicalCompactionCaller(call, self._server) if request.physical else call
        self._proposer.propose("compaction", request, caller)


class _PhysicalCompactionCaller:
    """Delays the response to a compaction until the space is free on disk."""

    def __init__(self, call: ServerCall, server: Server) -> None:
        self.principal = call.principal
        self._call = call
        self._server = server

    def reply(self, message: bytes) -> None:
        self._server.maintenance.compactions.call_when_finished(lambda: self._call.reply(message))

    def fail(self, code: int, message: str) -> None:
        if code == Code.UNAVAILABLE:  # a member that is stopping may not commit again
            self._call.fail(code, message)
            return
        # As in etcd, other errors are delayed. So after "compacted", a client can rely on the
        # earlier compaction being complete on disk.
        self._server.maintenance.compactions.call_when_finished(
            lambda: self._call.fail(code, message)
        )
