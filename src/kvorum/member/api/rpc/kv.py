"""The gRPC service etcdserverpb.KV."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, Final

from kvorum.common import errors, failpoint
from kvorum.common.errors import EtcdError
from kvorum.common.failures import log_failure
from kvorum.common.h2.server import Call
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, int64_field
from kvorum.common.rounds import client_of
from kvorum.common.types import LeaseID, Revision
from kvorum.member.api.rpc.large_deletes import MIN_KEYS, LargeDeletes
from kvorum.member.api.rpc.unary import one_request
from kvorum.member.api.shares import Shares
from kvorum.member.backend import CorruptRecord
from kvorum.member.ipc.observed import HEAVY
from kvorum.member.mvcc.kv import key_of
from kvorum.member.mvcc.reading import LARGE, LargeRead, Moment
from kvorum.member.server.consensus.proposer import Caller, break_off, fail
from kvorum.member.server.consensus.reads import Run
from kvorum.member.server.kv.operations import (
    DELETE,
    PUT,
    RANGE,
    Steps,
    is_read_only,
    is_serializable,
    take_apart,
)
from kvorum.member.server.kv.puts import PlainPut
from kvorum.member.server.kv.quota import put_cost, txn_cost
from kvorum.member.server.kv.ranges import (
    MORE,
    Walk,
    encode_kvs,
    execute_range,
    first_pairs,
    has_default_order,
    has_revision_filters,
    is_long,
    walk,
)
from kvorum.member.server.kv.refusals import (
    MAX_ATTACHED,
    MAX_BYTES,
    RANGE_KEYS,
    RangeStreamFiltersUnsupported,
    RangeStreamUnsupported,
    TooManyAttached,
    most_steps,
)
from kvorum.member.server.kv.times import NOT_ASKED, ReadTimes, ReplyBytes
from kvorum.member.server.kv.txn import execute_read_txn
from kvorum.member.server.kv.validate import (
    check_delete,
    check_effort,
    check_put,
    check_range,
    check_txn,
)
from kvorum.member.server.server import Server

KEY_COST: Final = 1024
"""Each key that a write has to visit counts as this many bytes of its request. So a connection has
at most 8,192 such keys (about 25 ms) and one more request in the log ahead of other clients."""
FIRST_CHUNK: Final = 10
"""Number of pairs in the first chunk of a RangeStream. The size of later chunks grows towards
``--max-request-bytes``."""


def _first_key(steps: Steps) -> bytes:
    """Return the first key of a transaction's operations."""
    for _, request, _ in steps:
        key = getattr(request, "key", b"")
        if key:
            return bytes(key)
    return b""


def _fits(caller: Caller, size: int) -> bool:
    """Whether the memory budget has room for a response now. Otherwise, it must be read again as a
    long one, which waits."""
    return size <= SMALL or not isinstance(caller, Call) or caller.account.has_spare_room(size)


def _retry_after_repair(
    server: Server, damage: CorruptRecord, call: Call, retry: Callable[[], None]
) -> None:
    """Call ``retry`` once the damaged records can be read, or fail the call."""
    server.state.records.when_repaired(
        damage, lambda is_repaired: retry() if is_repaired else fail(call, errors.DamagedRecord)
    )


class KVService:
    """Range, RangeStream, Put, DeleteRange, Txn, Compact. Requests and responses of at least
    `HEAVY` bytes are reported to the sidecar."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._store = server.state.store
        self._lessor = server.state.lessor
        self._header = server.state.header
        self._quota = server.state.quota
        self._no_space = server.upkeep.no_space
        self._proposer = server.consensus.proposer
        self._reads = server.consensus.reads
        self._reads.refused = self._read_refused
        self._late = server.upkeep.late
        self._late_after = self._late.limit
        self.times = ReadTimes(server.telemetry.server)
        self.shares = Shares(server.loop)
        self._large_deletes = LargeDeletes(self._store, self._proposer, server.loop)
        self._long_reads = server.state.long_reads
        self._auth = server.state.auth
        self._callers = server.users.callers
        self._max_txn_ops = server.config.max_txn_ops
        self._max_steps = most_steps(self._max_txn_ops)
        self._sampler = server.reporter.calls

    def range(self, call: Call, request: pb.RangeRequest, message: bytes) -> None:
        check_range(request)
        if request.serializable:
            self.run_range(request, call)
        else:
            self._reads.read(self.run_range, request, call)

    def run_range(self, request: pb.RangeRequest, call: Call) -> None:
        # The client has given up while its read was waiting. Skip the read, because a large
        # response would be wasted.
        if call.done:
            return
        if self._auth.enabled:
            try:
                self._callers.check_read("range", request, call)
            except EtcdError as error:
                self.times.refused(self._reads.waited)
                fail(call, error)
                return
        self.answer_range(request, call, self._reads.waited)

    def _read_refused(self, run: Run, waited: float) -> None:
        # Not ``is``, because Python creates a new object each time a method is looked up.
        if run == self.run_range:
            self.times.refused(waited)

    def answer_range(self, request: pb.RangeRequest, call: Caller, waited: float) -> None:
        """Respond to a range request. The caller's permission has already been checked, and the
        state is up to date."""
        store = self._store
        end = request.range_end
        times = self.times
        began = times.begin(end)
        if not (end and is_long(store, request)):
            try:
                body, revision = execute_range(store, request)
            except EtcdError as error:
                times.failed(began, waited)
                fail(call, error)
                return
            # The size of the values becomes known only while reading. Nothing was sent yet, so
            # start again, in parts. Reads in parts also wait for the repair of damaged records.
            except (LargeRead, CorruptRecord):
                self._answer_long(request, call, began or perf_counter(), waited)
                return
            if _fits(call, len(body)):
                message = self._header.field(revision) + body
                call.reply(message)
                seconds = times.answered(began, end, waited)
                if seconds > self._late_after:
                    self._late.add(call, seconds, request, message, waited=waited)
                if len(message) >= HEAVY:
                    self._sampler.heavy(call, "/etcdserverpb.KV/Range", request.key, len(message))
                return
        self._answer_long(request, call, began or perf_counter(), waited)

    def _answer_long(
        self, request: pb.RangeRequest, call: Caller, began: float, waited: float
    ) -> None:
        def ended(answer: ReplyBytes) -> None:
            if not answer:
                self.times.failed(began, waited)
                return
            seconds = self.times.answered(began, request.range_end or b"\0", waited)
            if seconds > self._late_after:
                self._late.add(call, seconds, request, answer, waited=waited)
            size = answer if isinstance(answer, int) else len(answer)
            if size >= HEAVY:
                self._sampler.heavy(call, "/etcdserverpb.KV/Range", request.key, size)

        self._long_reads.answer(call, lambda moment: self._walk(request, moment), ended=ended)

    def _walk(self, request: pb.RangeRequest, moment: Moment) -> Walk:
        store = self._store
        if request.revision > 0:
            moment = store.moment(request.revision)
        return walk(moment, request, store.backend.load_revisions, store.largest)

    def put(self, call: Call, request: PlainPut | pb.PutRequest, message: bytes) -> None:
        # As in etcd, the quota is checked before the request, here and in `txn`. So a request that
        # fails both checks gets the quota error.
        if not (self._quota.ample or self._no_space.lets_in(call, put_cost(request))):
            return
        if len(message) >= HEAVY:
            self._sampler.heavy(call, "/etcdserverpb.KV/Put", request.key, len(message))
        if isinstance(request, PlainPut):
            self._proposer.propose("put", request, call)
        else:
            check_put(request)
            self._authorize("put", request, call)

    def delete_range(self, call: Call, request: pb.DeleteRangeRequest, message: bytes) -> None:
        # The quota is not checked, because clients free space with deletes.
        check_delete(request)
        self._authorize("delete_range", request, call)

    def _authorize(self, kind: str, request: Any, call: Call) -> None:
        """Call `_admit` if the caller has permission. Its errors and delays depend on the stored
        keys, so anybody else could find out their names by bisection."""
        try:
            self._callers.check_permission(kind, request, call)
        except EtcdError:
            if kind == "txn" and is_read_only(request) and is_serializable(request):
                raise
            # Another member may have just granted the permission.
            self._reads.read(partial(self._authorize_again, kind), request, call)
        else:
            self._admit(kind, request, call)

    def _authorize_again(self, kind: str, request: Any, call: Call) -> None:
        if call.done:
            return
        try:
            self._callers.check_permission(kind, request, call)
            call.principal = self._callers.find(call)
            self._admit(kind, request, call)
        except EtcdError as error:
            fail(call, error)

    def _admit(self, kind: str, request: Any, call: Call) -> None:
        """Check the limits of a put, delete or transaction against the stored keys, and run it."""
        steps: Steps = (
            request if kind == "txn" else [(PUT if kind == "put" else DELETE, request, 0)]
        )
        keys = 0 if kind == "put" else self._check_effort(steps)
        for step, op, _ in steps:
            if step == PUT and op.lease:
                self.check_lease(op.lease, op.key)
            if step == PUT and op.ignore_value:
                call.reserve(self._store.size_of(op.key))
        if kind != "txn" or not is_read_only(steps):
            self._charge_reads(call, steps)
            if keys < MIN_KEYS:
                self._propose(kind, request, call, keys)
            else:
                propose = partial(self._propose_large, kind, request, call, steps)
                self._large_deletes.submit(call, steps, propose, keys * KEY_COST)
            return
        call.charge(keys * KEY_COST)
        if is_serializable(steps):
            self._run_txn(steps, call)
        else:
            self._reads.read(self._run_txn, steps, call)

    def _propose(self, kind: str, request: object, call: Call, keys: int) -> None:
        """Propose a write that visits this many keys."""
        call.charge(keys * KEY_COST)
        self._proposer.propose(kind, request, call)

    def _propose_large(self, kind: str, request: object, call: Call, steps: Steps) -> None:
        # The ranges may have grown while the request waited.
        self._propose(kind, request, call, self._check_effort(steps))

    def _check_effort(self, steps: Steps) -> int:
        index = self._store.index  # replaced when a leader has sent its database
        return check_effort(steps, index.width, self._store.size_of, index.live_size)

    def _charge_reads(self, call: Call, steps: Steps) -> None:
        """Charge a write for the large values that it reads while all later entries wait."""
        store = self._store
        if store.largest <= SMALL:
            return
        size = 0
        for kind, request, _ in steps:
            if kind == PUT and (request.prev_kv or request.ignore_value):
                size += store.size_of(request.key)
            elif kind == RANGE or (kind == DELETE and request.prev_kv):
                if not request.range_end:
                    size += store.size_of(request.key)
                else:
                    is_empty = not store.index.width(request.key, request.range_end)
                    size += RANGE_KEYS * KEY_COST if is_empty else store.largest
            if size >= LARGE:  # the rest is read later
                break
        call.charge(size)

    def check_lease(self, lease: int, key: bytes) -> None:
        """Raise TooManyAttached if the lease has no room for this key."""
        if not self._lessor.has_room(LeaseID(lease), key, MAX_ATTACHED, MAX_BYTES):
            raise TooManyAttached

    def txn(self, call: Call, request: pb.TxnRequest, message: bytes) -> None:
        steps = take_apart(request, self._max_steps)
        if not (self._quota.ample or self._no_space.lets_in(call, txn_cost(steps))):
            return
        check_txn(steps, self._max_txn_ops)
        if len(message) >= HEAVY:
            self._sampler.heavy(call, "/etcdserverpb.KV/Txn", _first_key(steps), len(message))
        self._authorize("txn", steps, call)

    def _run_txn(self, steps: Steps, call: Call) -> None:
        if call.done:
            return
        ended = self.times.read_txn()
        try:
            if self._auth.enabled:
                self._callers.check_read("txn", steps, call)
            body = execute_read_txn(self._store, steps, call)
        except EtcdError as error:
            fail(call, error)
            ended(b"")
        except CorruptRecord as damage:
            ended(b"")
            _retry_after_repair(self._server, damage, call, partial(self._run_txn, steps, call))
        else:
            if isinstance(body, bytes):
                message = self._header.field(self._store.rev) + body
                call.reply(message)
                ended(message)
            else:
                self._long_reads.finish(call, body, was_applied=False, ended=ended)

    def compact(self, call: Call, request: pb.CompactionRequest, message: bytes) -> None:
        caller = _PhysicalCompaction(call, self._server) if request.physical else call
        self._proposer.propose("compaction", request, caller)

    def range_stream(self, call: Call) -> None:
        one_request(call, pb.RangeRequest, lambda request: self._start_stream(call, request))

    def _start_stream(self, call: Call, request: pb.RangeRequest) -> None:
        check_range(request)
        if not has_default_order(request):
            raise RangeStreamUnsupported
        if has_revision_filters(request):
            raise RangeStreamFiltersUnsupported
        stream = _RangeStream(self, self._server, call, request)
        if request.serializable:
            stream.start()
        else:
            self._reads.read(lambda _request, _caller: stream.start(), request, call)


class _PhysicalCompaction:
    """Delays the response to a compaction until the space is free on disk."""

    def __init__(self, call: Call, server: Server) -> None:
        self.principal = call.principal
        self._call = call
        self._server = server

    def reply(self, message: bytes) -> None:
        self._server.upkeep.compactions.when_settled(lambda: self._call.reply(message))

    def fail(self, code: int, message: str) -> None:
        # As in etcd, errors are delayed, too. So after "compacted", a client can rely on the
        # earlier compaction being complete on disk.
        self._server.upkeep.compactions.when_settled(lambda: self._call.fail(code, message))


class _OneMessage:
    """The caller of a range whose whole response is one message of a stream."""

    def __init__(self, call: Call) -> None:
        self.conn = call.conn
        self.principal = call.principal
        self._call = call

    @property
    def done(self) -> bool:
        return self._call.done

    def reply(self, message: bytes) -> None:
        self._call.send(delimited(1, message))
        self._call.finish()

    def fail(self, code: int, message: str) -> None:
        self._call.fail(code, message)


class _RangeStream:
    """Sends a range in chunks, as fast as the client reads. All chunks are from the same
    revision."""

    def __init__(
        self, service: KVService, server: Server, call: Call, request: pb.RangeRequest
    ) -> None:
        self._service = service
        self._server = server
        self._state = server.state
        self._store = server.state.store
        self._call = call
        self._request = request
        self._total = request.limit if request.limit > 0 else 1 << 62
        self._sent = 0
        self._chunk_size = 0  # of the next chunk, as far as it is known
        self._revision = Revision(0)
        # The auth revision at which the caller was checked, or 0 if authentication is disabled.
        self._admitted = 0
        self._rest = failpoint.Rest(self._resume)
        self._is_scheduled = False

    def start(self) -> None:
        if not self._call.done:
            self._run(self._begin)

    def _begin(self) -> None:
        request = self._request
        if self._state.auth.enabled:
            self._server.users.callers.check_read("range", request, self._call)
            self._admitted = self._state.auth.revision
        if request.count_only:
            self._service.answer_range(request, _OneMessage(self._call), NOT_ASKED)
            return
        request.limit = min(FIRST_CHUNK, self._total)
        self._call.on_writable = self._resume
        self._send_next()

    def _run(self, step: object) -> None:
        try:
            step()  # type: ignore[operator]
        except EtcdError as error:
            fail(self._call, error)
        except CorruptRecord as damage:
            _retry_after_repair(self._server, damage, self._call, self._resume)

    def _resume(self) -> None:
        """Send the next chunk when it is this client's turn."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._service.shares.add(client_of(self._call), self)

    def step(self) -> bool:
        self._is_scheduled = False
        self._run(self._send_next)
        return False  # the client's other streams come first

    def fail(self, error: Exception) -> None:
        break_off(self._call, "a RangeStream", error, log_failure)

    def _send_next(self) -> None:
        if not self._call.writable(self._chunk_size):
            return
        if failpoint.active and self._rest.holds("beforeRangeStreamChunk"):
            return
        if self._send_chunk():
            self._call.finish()
        else:
            self._resume()

    def _send_chunk(self) -> bool:
        """Send the next chunk, unless it is too large for now. Return whether it was the last."""
        if self._admitted and self._admitted != self._state.auth.revision:
            raise errors.AuthOldRevision
        request = self._request
        times, began = self._service.times, perf_counter()
        try:
            kvs, more = first_pairs(self._store, request)
        # The values are larger than those from which the number of pairs was estimated.
        except LargeRead:
            # This terminates, because a single pair is read whatever its size.
            request.limit = max(1, request.limit // 4)
            return False
        except EtcdError:
            times.failed(began, NOT_ASKED)
            raise
        times.answered(began, request.range_end, NOT_ASKED)
        self._chunk_size = sum(map(len, kvs))
        if not self._call.writable(self._chunk_size):
            return False
        if not self._revision:
            # The first chunk may be from the newest revision. All later ones must be from the same
            # revision.
            self._revision = self._store.rev
            if request.revision <= 0:
                request.revision = self._revision
        self._sent += len(kvs)
        if more:
            request.key = key_of(kvs[-1]) + b"\0"
        last = not more or self._sent == self._total
        body = encode_kvs(kvs)
        self._call.send(delimited(1, self._completed(body, more) if last else body))
        request.limit = min(self._next_limit(len(body)), self._total - self._sent)
        return last

    def _next_limit(self, size: int) -> int:
        """Return the number of pairs for the next chunk. It is doubled or halved if the last chunk
        was much smaller or larger than the target size."""
        limit, aim = self._request.limit, self._server.config.max_request_bytes
        if size < aim // 2:
            return limit * 2
        return max(1, limit // 2) if size > aim * 2 else limit

    def _completed(self, body: bytes, more: bool) -> bytes:
        """Return the last chunk with the fields that are sent only once: header, more and count."""
        header, count = self._state.header.field(self._revision), self._sent
        if not more:
            return b"%b%b%b" % (header, body, int64_field(4, count))
        # The limit excludes the remaining pairs, but the count includes them.
        request = self._request
        count += self._store.count(request.key, request.range_end, request.revision).count
        return b"%b%b%b%b" % (header, body, MORE, int64_field(4, count))
