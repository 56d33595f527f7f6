"""A deterministic harness for the watch hub, with stores and clients that tests drive step by
step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

from harness.compaction_runner import run_compaction_sync
from kvorum._common.types import LeaseID, Revision, RevKey
from kvorum._member.backend import Backend
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._member.mvcc.revision import encode_rev_key, encode_tombstone_key, main_revision
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import (
    KeyChange,
    WatchAuthorizer,
    WatchHub,
    WatchLimits,
    WatchStore,
    WatchStream,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum._wire.pb.wire_encoding import encode_delimited

CLUSTER_ID, MEMBER_ID, RAFT_TERM = 0xC0FFEE, 0xFEED, 7

WriteOp = tuple[bytes, bytes | None]
"""A (key, value) pair to write. A value of None deletes the key."""


def encode_response_header(rev: int) -> bytes:
    message = pb.ResponseHeader(
        cluster_id=CLUSTER_ID, member_id=MEMBER_ID, revision=rev, raft_term=RAFT_TERM
    )
    return encode_delimited(1, message.SerializeToString())


class WatchHarnessStoreProtocol(Protocol):
    """The interface for stores that the harness can use. A store must expose its history, and must
    support writes and compaction."""

    source: WatchStore

    def write(self, *ops: WriteOp) -> list[KeyChange]: ...
    def compact(self, rev: int) -> None: ...
    def close(self) -> None: ...


class FakeWatchStore:
    """An in-memory store that keeps its history in a list and implements `WatchStore` itself."""

    def __init__(self) -> None:
        self.source: WatchStore = self
        self.rev = Revision(1)
        self.compact_rev = self.intact_rev = Revision(-1)
        self.log: list[KeyChange] = []
        self.reads = 0
        self._live: dict[bytes, tuple[int, int, RevKey]] = {}

    def write(self, *ops: WriteOp) -> list[KeyChange]:
        main = self.rev + 1
        changes = []
        for key, value in ops:
            create, version, prev_rev = self._live.get(key, (main, 0, None))
            if value is not None:
                rev = encode_rev_key(main, len(changes))
                self._live[key] = create, version + 1, rev
                record = encode_key_value(key, create, main, version + 1, value, 0)
                changes.append((rev, key, record, prev_rev))
            elif prev_rev is not None:
                del self._live[key]
                rev = encode_tombstone_key(main, len(changes))
                changes.append((rev, key, encode_tombstone(key), prev_rev))
        if changes:
            self.rev = Revision(main)
            self.log += changes
        return changes

    def compact(self, rev: int) -> None:
        """Compact the history at `rev`. This keeps all later changes, plus the latest record of
        each key as of `rev`."""
        self.compact_rev = self.intact_rev = Revision(rev)
        newest = {c[1]: c for c in self.log if main_revision(c[0]) <= rev}
        self.log = [
            c
            for c in self.log
            if main_revision(c[0]) > rev
            or (newest[c[1]] is c and (len(c[0]) == 17 or main_revision(c[0]) == rev))
        ]

    def history(self, first: Revision, last: Revision, after: bytes = b"") -> Iterator[KeyChange]:
        self.reads += 1
        for change in self.log:
            if first <= main_revision(change[0]) <= last and change[0] > after:
                yield (*change[:3], None)

    def kv_at(self, key: bytes, rev: Revision) -> bytes | None:
        if rev < self.compact_rev:
            return None
        changes = [c for c in self.log if c[1] == key and main_revision(c[0]) <= rev]
        return changes[-1][2] if changes and len(changes[-1][0]) == 17 else None

    def kv_by_rev(self, rev_key: RevKey) -> bytes | None:
        return next((c[2] for c in self.log if c[0] == rev_key), None)

    def close(self) -> None:
        pass


class RealStoreAdapter:
    """Adapts the real MVCC store to the harness. The store's backend commits only when explicitly
    told to."""

    def __init__(self, directory: Path) -> None:
        self.backend = Backend(directory / "watch.mdb")
        self.store = Store(self.backend)
        self.source: WatchStore = self.store

    def write(self, *ops: WriteOp) -> list[KeyChange]:
        txn = self.store.begin_write()
        for key, value in ops:
            if value is None:
                txn.delete_key(key)
            else:
                txn.put(key, value, LeaseID(0))
        txn.end()
        changes = list(self.store.changes)
        self.store.changes.clear()
        return changes

    def compact(self, rev: int) -> None:
        run_compaction_sync(self.store.compact(rev))

    def close(self) -> None:
        self.backend.close()


class FakeWatchSink:
    """A watch sink that becomes full when it holds `capacity` unread messages.

    Once the sink holds `break_after` messages, `send` simulates a broken connection by closing
    every stream in `connection_streams`.
    """

    def __init__(self, capacity: int | None = None) -> None:
        self.capacity = capacity
        self.sent: list[bytes] = []
        self.break_after: int | None = None
        self.aborted = False
        self.connection_streams: list[WatchStream] = []

    def send(self, message: bytes) -> None:
        self.sent.append(message)
        if self.break_after is not None and len(self.sent) >= self.break_after:
            for stream in self.connection_streams:
                stream.close()

    def writable(self, size: int = 0) -> bool:
        return self.capacity is None or len(self.sent) < self.capacity

    def retain(self, size: int) -> None:
        pass

    def release(self, size: int) -> None:
        pass

    def abort(self) -> None:
        self.aborted = True


class FakeWatchClient:
    """The client side of one Watch stream."""

    def __init__(self, hub: WatchHub, capacity: int | None, check: WatchAuthorizer | None) -> None:
        self.sink = FakeWatchSink(capacity)
        self.stream: WatchStream = hub.open_stream(self.sink, check)

    def watch(self, key: bytes, end: bytes = b"", **fields: Any) -> None:
        request = pb.WatchCreateRequest(key=key, range_end=end, **fields)
        self.stream.handle(pb.WatchRequest(create_request=request))

    def cancel(self, id: int) -> None:
        self.stream.handle(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=id)))

    def request_progress(self) -> None:
        self.stream.handle(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    def read(self) -> list[pb.WatchResponse]:
        """Return all pending responses and empty the sink."""
        responses = [pb.WatchResponse.FromString(message) for message in self.sink.sent]
        full = not self.sink.writable()
        self.sink.sent.clear()
        if full:
            self.stream.on_writable()
        return responses

    def open_watch(self, *args: bytes, **fields: Any) -> pb.WatchResponse:
        """Create a watch and return the create response."""
        self.watch(*args, **fields)
        return self.read()[-1]


class WatchHarness:
    def __init__(self, store: WatchHarnessStoreProtocol, limits: WatchLimits | None = None) -> None:
        self.store = store
        self.wake_count = 0
        self.hub = WatchHub(store.source, encode_response_header, limits=limits, wake=self._on_wake)

    def _on_wake(self) -> None:
        self.wake_count += 1

    def new_client(
        self, capacity: int | None = None, check: WatchAuthorizer | None = None
    ) -> FakeWatchClient:
        return FakeWatchClient(self.hub, capacity, check)

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.write((key, value))

    def delete(self, key: bytes) -> None:
        self.write((key, None))

    def write(self, *ops: WriteOp) -> None:
        """Apply one transaction and notify the hub."""
        self.hub.notify(self.store.write(*ops))

    def write_batch(self, *txns: tuple[WriteOp, ...] | list[WriteOp]) -> None:
        """Apply several transactions, then notify the hub once."""
        changes = [change for ops in txns for change in self.store.write(*ops)]
        self.hub.notify(changes)

    def sync_until_idle(self, max_steps: int = 1000) -> int:
        """Run sync steps until no work remains, and return the number of steps."""
        for step in range(max_steps):
            if not self.hub.sync_step():
                return step + 1
        raise AssertionError(f"still syncing after {max_steps} steps")


def format_events(response: pb.WatchResponse) -> list[str]:
    """Format events as ``put a=1@3`` or ``del a@4``, followed by any `prev_kv` in parentheses."""
    lines = []
    for event in response.events:
        kv = event.kv
        if event.type == mvccpb.Event.PUT:
            line = f"put {kv.key.decode()}={kv.value.decode()}@{kv.mod_revision}"
        else:
            line = f"del {kv.key.decode()}@{kv.mod_revision}"
        if event.HasField("prev_kv"):
            line += f" ({event.prev_kv.value.decode()}@{event.prev_kv.mod_revision})"
        lines.append(line)
    return lines


def format_all_events(responses: list[pb.WatchResponse]) -> list[str]:
    """Format the events of all responses as one list."""
    return [line for response in responses for line in format_events(response)]


HarnessFactory = Callable[..., WatchHarness]
"""Creates a harness with the given limits. All harnesses in a test share one store."""
