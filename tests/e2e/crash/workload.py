"""Concurrent clients that write, read, watch and use leases until the server crashes."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvorum.pb import etcdserverpb as pb
from kvorum.pb import mvccpb
from tests.e2e.crash.client_history import (
    HistoryRecorder,
    KeyState,
    LeaseGrantOp,
    ReadOp,
    RequestOutcome,
    StoreEvent,
    WatchHistory,
    WriteOp,
)
from tests.harness.grpc_client import (
    COMPACT,
    DEFRAGMENT,
    DELETE_RANGE,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
    GrpcClient,
    RpcMethod,
    RpcResult,
)

JOIN_TIMEOUT_SECONDS = 30.0
RPC_TIMEOUT_SECONDS = 10.0
_LEASE_TTL_SECONDS = 3600

# A request that fails with one of these status codes may or may not have been applied.
_AMBIGUOUS_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL"}


def classify_reply(reply: RpcResult) -> RequestOutcome:
    if reply.ok:
        return RequestOutcome.ACKED
    # A put that fails for lack of space may still have been applied.
    is_out_of_space = reply.code == "RESOURCE_EXHAUSTED"
    return (
        RequestOutcome.UNKNOWN
        if is_out_of_space or reply.code in _AMBIGUOUS_CODES
        else RequestOutcome.REJECTED
    )


@dataclass(slots=True)
class ClientState:
    """The state that a client keeps across server crashes."""

    name: str
    rng: random.Random
    value_count: int = 0
    lease: int = 0

    def make_unique_value(self, padding: int = 0) -> bytes:
        """Return a value that is unique across all clients and epochs."""
        self.value_count += 1
        return b"%s:%d:%s" % (self.name.encode(), self.value_count, b"." * padding)

    def choose_key(self) -> bytes:
        return b"%s/%02d" % (self.name.encode(), self.rng.randrange(20))


class ClientWorker:
    """A client thread that runs until the epoch ends or one of its requests goes unanswered."""

    def __init__(
        self,
        epoch: WorkloadBetweenCrashes,
        state: ClientState,
        action: Callable[[ClientWorker], bool],
    ) -> None:
        self.epoch = epoch
        self.state = state
        self.client = GrpcClient(epoch.endpoint)
        self._action = action
        self.thread = threading.Thread(target=self._run_actions, name=state.name, daemon=True)

    def _run_actions(self) -> None:
        try:
            while not self.epoch.stop_event.is_set() and self._action(self):
                pass
        finally:
            self.client.close()

    def send_write(self, op: WriteOp, rpc: RpcMethod, request: Any) -> bool:
        """Send a write and record its outcome. Return False if the outcome is unknown."""
        recorder = self.epoch.recorder
        recorder.ops.append(op)
        reply = self.client.call_raw(
            rpc.path, request.SerializeToString(), timeout=RPC_TIMEOUT_SECONDS
        )
        op.returned = recorder.next_timestamp()
        op.outcome = classify_reply(reply)
        if op.outcome is RequestOutcome.ACKED:
            response = rpc.response.FromString(reply.body)
            changed = rpc is not DELETE_RANGE or response.deleted > 0
            op.revision = response.header.revision if changed else 0
            recorder.record_ack()
        return op.outcome is not RequestOutcome.UNKNOWN

    def make_write_op(
        self, puts: dict[bytes, bytes], deletes: tuple[bytes, ...] = (), **fields: int
    ) -> WriteOp:
        return WriteOp(
            self.state.name, puts, deletes, self.epoch.recorder.next_timestamp(), **fields
        )


@dataclass(slots=True)
class WorkloadBetweenCrashes:
    """The clients and watchers that run between two server crashes."""

    endpoint: str
    recorder: HistoryRecorder
    start_revision: int = 1  # the store's revision when the epoch begins
    stop_event: threading.Event = field(default_factory=threading.Event)
    workers: list[ClientWorker] = field(default_factory=list)
    watchers: list[WatchRecorder] = field(default_factory=list)

    def start(self, client_states: dict[str, ClientState], watches: list[WatchHistory]) -> None:
        for name, state in client_states.items():
            action = CLIENT_ACTIONS[name.rstrip("0123456789")]
            self.workers.append(ClientWorker(self, state, action))
        self.watchers = [WatchRecorder(self.endpoint, history) for history in watches]
        for worker in self.workers:
            worker.thread.start()

    def join(self) -> None:
        """Stop all clients and watchers, and wait for them to finish."""
        self.stop_event.set()
        self.recorder.finish()
        for worker in self.workers:
            worker.thread.join(JOIN_TIMEOUT_SECONDS)
            assert not worker.thread.is_alive(), f"client {worker.state.name} hangs"
        for watcher in self.watchers:
            watcher.close()


def put_random_key(worker: ClientWorker) -> bool:
    state = worker.state
    op = worker.make_write_op(
        {state.choose_key(): state.make_unique_value(state.rng.choice([0, 0, 0, 300, 5000]))}
    )
    ((key, value),) = op.puts.items()
    return worker.send_write(op, PUT, pb.PutRequest(key=key, value=value))


def put_or_delete_key(worker: ClientWorker) -> bool:
    if worker.state.rng.random() < 0.6:
        return put_random_key(worker)
    op = worker.make_write_op({}, (worker.state.choose_key(),))
    return worker.send_write(op, DELETE_RANGE, pb.DeleteRangeRequest(key=op.deletes[0]))


def send_random_txn(worker: ClientWorker) -> bool:
    """Send a transaction with several puts and usually one deletion."""
    state = worker.state
    keys = sorted({state.choose_key() for _ in range(5)})
    deleted_keys = tuple(keys[:1]) if len(keys) > 2 else ()
    op = worker.make_write_op(
        {key: state.make_unique_value() for key in keys[len(deleted_keys) :]}, deleted_keys
    )
    ops = [
        pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))
        for key, value in op.puts.items()
    ]
    ops += [
        pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in deleted_keys
    ]
    state.rng.shuffle(ops)
    return worker.send_write(op, TXN, pb.TxnRequest(success=ops))


def run_random_lease_op(worker: ClientWorker) -> bool:
    """Put a key and attach it to the client's lease. Occasionally, renew or replace the lease
    instead."""
    state = worker.state
    roll = state.rng.random()
    if state.lease == 0 or roll < 0.08:
        return _replace_lease(worker)
    if roll < 0.15:
        return _send_keep_alive(worker)
    op = worker.make_write_op({state.choose_key(): state.make_unique_value()}, lease=state.lease)
    ((key, value),) = op.puts.items()
    return worker.send_write(op, PUT, pb.PutRequest(key=key, value=value, lease=state.lease))


def _replace_lease(worker: ClientWorker) -> bool:
    state = worker.state
    if state.lease:
        old, state.lease = state.lease, 0
        op = worker.make_write_op({}, revokes=old)
        if not worker.send_write(op, LEASE_REVOKE, pb.LeaseRevokeRequest(ID=old)):
            return False
    grant = LeaseGrantOp(state.rng.getrandbits(60) + 1, _LEASE_TTL_SECONDS)
    worker.epoch.recorder.grants.append(grant)
    request = pb.LeaseGrantRequest(ID=grant.lease, TTL=grant.ttl)
    reply = worker.client.call_raw(
        LEASE_GRANT.path, request.SerializeToString(), timeout=RPC_TIMEOUT_SECONDS
    )
    grant.outcome = classify_reply(reply)
    if reply.ok:
        state.lease = grant.lease
    return reply.ok


def _send_keep_alive(worker: ClientWorker) -> bool:
    responded = threading.Event()
    stream = worker.client.open_stream(KEEP_ALIVE_PATH)
    stream.start(lambda _: responded.set(), lambda _: responded.set())
    stream.send(pb.LeaseKeepAliveRequest(ID=worker.state.lease).SerializeToString())
    alive = responded.wait(RPC_TIMEOUT_SECONDS) and stream.status is None
    stream.close()
    return alive


def read_random_key(worker: ClientWorker) -> bool:
    state, recorder = worker.state, worker.epoch.recorder
    key = b"%s/%02d" % (state.rng.choice(WRITER_NAMES).encode(), state.rng.randrange(20))
    invoked = recorder.next_timestamp()
    request = pb.RangeRequest(key=key)
    reply = worker.client.call_raw(
        RANGE.path, request.SerializeToString(), timeout=RPC_TIMEOUT_SECONDS
    )
    if not reply.ok:
        return False
    response = pb.RangeResponse.FromString(reply.body)
    key_state = convert_key_value(response.kvs[0]) if response.kvs else None
    recorder.reads.append(
        ReadOp(key, invoked, recorder.next_timestamp(), response.header.revision, key_state)
    )
    return True


def compact_old_revisions(worker: ClientWorker) -> bool:
    """Wait for more writes, and then request a compaction. It only covers revisions from earlier
    epochs, which every watch has already received."""
    epoch, recorder = worker.epoch, worker.epoch.recorder
    if not recorder.wait_for_acks(recorder.ack_count + 100, 0.5):
        return not epoch.stop_event.is_set()
    if recorder.compact_requested >= epoch.start_revision:
        return not epoch.stop_event.is_set()
    revision = worker.state.rng.randint(recorder.compact_requested + 1, epoch.start_revision)
    recorder.compact_requested = revision
    request = pb.CompactionRequest(revision=revision, physical=worker.state.rng.random() < 0.5)
    reply = worker.client.call_raw(
        COMPACT.path, request.SerializeToString(), timeout=RPC_TIMEOUT_SECONDS
    )
    if reply.ok:
        recorder.compacted = revision
    return reply.ok


def defragment_database(worker: ClientWorker) -> bool:
    reply = worker.client.call_raw(DEFRAGMENT.path, b"", timeout=RPC_TIMEOUT_SECONDS)
    return reply.ok and worker.epoch.recorder.wait_for_acks(
        worker.epoch.recorder.ack_count + 200, 1.0
    )


CLIENT_ACTIONS: dict[str, Callable[[ClientWorker], bool]] = {
    "put": put_random_key,
    "del": put_or_delete_key,
    "txn": send_random_txn,
    "lease": run_random_lease_op,
    "read": read_random_key,
    "compact": compact_old_revisions,
    "defrag": defragment_database,
}
WRITER_NAMES = ["put1", "put2", "put3", "del1", "del2", "txn1", "txn2", "lease1", "lease2"]


def make_client_states(seed: int, *, compacting: bool = True) -> dict[str, ClientState]:
    names = [*WRITER_NAMES, "read1", "read2", *(["compact1"] if compacting else [])]
    return {name: ClientState(name, random.Random(f"{seed} {name}")) for name in names}


def make_watch_histories() -> list[WatchHistory]:
    """Return three watches: one for all keys, one for a particular client's keys, and one for a
    single key."""
    return [
        WatchHistory("all", b"\0", b"\xff" * 4, 1),
        WatchHistory("txn1", b"txn1/", b"txn10", 1),
        WatchHistory("one key", b"del1/07", b"del1/07\0", 1),
    ]


class WatchRecorder:
    """Resumes a watch on a new stream, and appends the events that arrive to its `WatchHistory`."""

    def __init__(self, endpoint: str, history: WatchHistory) -> None:
        self.history = history
        self.changed = threading.Condition()
        self.end_status: RpcResult | None = None
        self.cancel_reason = ""
        self._client = GrpcClient(endpoint)
        self._stream = self._client.open_stream(WATCH_PATH)
        self._stream.start(self._on_message, self._on_end)
        create = pb.WatchCreateRequest(
            key=history.start, range_end=history.range_end, start_revision=history.next_revision
        )
        self._stream.send(pb.WatchRequest(create_request=create).SerializeToString())

    def _on_message(self, message: bytes) -> None:
        response = pb.WatchResponse.FromString(message)
        with self.changed:
            if response.canceled:
                self.cancel_reason = f"cancelled, compact revision {response.compact_revision}"
            for event in response.events:
                self.history.events.append(convert_watch_event(event))
                self.history.next_revision = event.kv.mod_revision + 1
            self.changed.notify_all()

    def _on_end(self, status: RpcResult) -> None:
        with self.changed:
            self.end_status = status
            self.changed.notify_all()

    def wait_for_event_count(self, count: int, timeout: float) -> None:
        """Wait until ``count`` events have arrived. This does not raise on timeout, because the
        history checks will report any missing events."""
        with self.changed:
            self.changed.wait_for(
                lambda: len(self.history.events) >= count or self.end_status is not None, timeout
            )

    def wait_for_revision(self, revision: int, timeout: float) -> None:
        """Wait for an event whose revision is at least ``revision``."""
        with self.changed:
            self.changed.wait_for(
                lambda: self.history.next_revision > revision or self.end_status is not None,
                timeout,
            )

    def close(self) -> None:
        self._stream.close()
        self._client.close()


def convert_watch_event(event: Any) -> StoreEvent:
    kv = event.kv
    if event.type == mvccpb.Event.DELETE:
        return StoreEvent(kv.mod_revision, kv.key, None)
    return StoreEvent(kv.mod_revision, kv.key, kv.value, kv.create_revision, kv.version, kv.lease)


def convert_key_value(kv: Any) -> KeyState:
    return KeyState(kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
