"""A harness for the membership components, with a fake Raft node, transport and HTTP client."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple, ParamSpec

from harness.fake_backend import InMemoryBackend
from kvorum._common.metrics.definitions import ServerMetrics
from kvorum._common.metrics.types import MetricRegistry
from kvorum._common.request_error_log import log_request_error
from kvorum._common.types import Index, MemberID
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.raft.progress import ProgressState
from kvorum._member.raft.types import ConfChange
from kvorum._member.server.cluster.leader_forward import LeaderForwarder
from kvorum._member.server.cluster.membership_changes import MembershipManager
from kvorum._member.server.consensus.applied_feed import AppliedBatch, AppliedFeed
from kvorum._member.server.consensus.apply_wait import ApplyWaiter
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Caller, Proposal, Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.leadership.tracker import LeaderTracker

LOCAL_ID, SECOND_ID, THIRD_ID = MemberID(0xA1), MemberID(0xB2), MemberID(0xC3)
CLUSTER_ID = 0x77
MEMBER_NAMES = {LOCAL_ID: "one", SECOND_ID: "two", THIRD_ID: "three"}

P = ParamSpec("P")


def run_in_new_loop(test: Callable[P, Awaitable[None]]) -> Callable[P, None]:
    """Run an async test in a new event loop."""

    @functools.wraps(test)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), 30))

    return wrapper


def make_peer_url(member: MemberID) -> str:
    return f"http://{member:x}.test:2380"


def make_member(
    member_id: MemberID, *, learner: bool = False, started: bool = True
) -> ClusterMember:
    name = MEMBER_NAMES.get(member_id, f"m{member_id:x}") if started else ""
    return ClusterMember(member_id, (make_peer_url(member_id),), name, is_learner=learner)


class FakeHttpResponse(NamedTuple):
    status: int
    body: bytes = b""


class RecordedRequest(NamedTuple):
    method: str
    url: str
    path: str
    headers: dict[str, str]
    body: bytes


class FakeHttpClient:
    """An HTTP client that gets its responses from `handler`. By default, connections are
    refused."""

    def __init__(self) -> None:
        self.requests: list[RecordedRequest] = []
        self.handler: Callable[[RecordedRequest], FakeHttpResponse | Exception] = lambda request: (
            ConnectionRefusedError()
        )

    def count_idle_connections(self, url: str) -> int:
        return 0

    async def request(
        self,
        method: str,
        url: str,
        path: str,
        *,
        headers: Mapping[str, str] = {},
        body: bytes = b"",
        timeout: float | None,  # noqa: ASYNC109
        max_body: int = 1 << 20,
    ) -> FakeHttpResponse:
        assert timeout is None or timeout > 0
        await asyncio.sleep(0)
        request = RecordedRequest(method, url, path, dict(headers), body)
        self.requests.append(request)
        response = self.handler(request)
        if isinstance(response, Exception):
            raise response
        assert len(response.body) <= max_body
        return response


class FakeRaft:
    def __init__(self) -> None:
        self.leader = LOCAL_ID
        self.is_transferring_leadership = self.is_apply_stalled = False
        self.is_sole_voter = False
        self.quorum_confirmed_at = float("inf")
        self.committed = Index(0)
        self.term = 1
        self.match: dict[MemberID, int] = {}
        self.silent: set[MemberID] = set()
        self.probed: set[MemberID] = set()
        self.conf_changes: list[tuple[ConfChange, Caller]] = []
        self.conf_change_proposed = asyncio.Event()
        self.transfers: list[MemberID] = []
        self.transport: Any = None

    @property
    def is_leader(self) -> bool:
        return self.leader == LOCAL_ID

    def progress(self) -> dict[MemberID, Any]:
        progress = {
            member_id: SimpleNamespace(
                match=match,
                recent_active=member_id not in self.silent,
                state=ProgressState.PROBE if member_id in self.probed else ProgressState.REPLICATE,
            )
            for member_id, match in self.match.items()
        }
        return progress if self.is_leader else {}

    def propose_conf_change(self, change: ConfChange, caller: Caller) -> None:
        self.conf_changes.append((change, caller))
        self.conf_change_proposed.set()

    def transfer_leader(self, target: MemberID) -> None:
        self.transfers.append(target)


class MembershipHarness:
    """Wires up the membership components in the same way as the server does. ``timeout`` is the
    request timeout."""

    def __init__(
        self,
        members: Iterable[ClusterMember] = (make_member(LOCAL_ID),),
        *,
        strict: bool = True,
        timeout: float = 5.0,
    ) -> None:
        self.loop = loop = asyncio.get_running_loop()
        self.buckets = InMemoryBackend()
        self.cluster = RaftCluster(CLUSTER_ID, LOCAL_ID, self.buckets)
        for member in members:
            self.cluster.add(member)
        self.raft = FakeRaft()
        self.raft.transport = self
        self.applier = SimpleNamespace(index=Index(0))
        self.connected_since: dict[MemberID, float] = {}
        self.etcd_members: set[MemberID] = set()
        self.http = FakeHttpClient()
        self.confirms_reads = True
        self.proposer = Proposer(
            RequestIdGenerator(LOCAL_ID, 0), max_request_bytes=1 << 20, clock=loop.time
        )
        self.reads = LinearizableReadQueue(
            next_id=self.proposer.ids.next,
            clock=loop.time,
        )
        self.reads.request_read_index = self._request_read_index
        self.reads.wake = lambda: loop.call_soon(self._send_reads)
        self.leadership = LeaderTracker(
            raft=self.raft,
            cluster=self.cluster,
            reads=self.reads,
            tick=0.1,
            election_timeout=1.0,
            loop=loop,
        )
        self.feed = AppliedFeed(log_request_error)
        self.apply_waiter = ApplyWaiter(self.raft, self.applier, self.feed)
        self.leader_forwarder = LeaderForwarder(
            http=self.http, leadership=self.leadership, timeout=timeout, loop=loop
        )
        self.metrics = ServerMetrics(MetricRegistry())
        self.members = MembershipManager(
            cluster=self.cluster,
            raft=self.raft,
            apply_waiter=self.apply_waiter,
            forwarder=self.leader_forwarder,
            metrics=self.metrics,
            strict=strict,
            tick=0.001,
            wall_clock=lambda: 1_700_000_000.7,
            loop=loop,
        )

    # Transport interface

    def active_since(self, member: MemberID) -> float | None:
        return self.connected_since.get(member)

    def runs_etcd(self, member: MemberID) -> bool:
        return member in self.etcd_members

    def mark_connected(self, *members: MemberID, seconds: float = 60.0) -> None:
        """Pretend that the given members connected ``seconds`` seconds ago."""
        self.connected_since.update(dict.fromkeys(members, self.loop.time() - seconds))

    # A linearizable read is confirmed immediately if `confirms_reads` is set. Otherwise it is never
    # confirmed.

    def _request_read_index(self, context: bytes) -> None:
        if self.confirms_reads:
            self.reads.on_read_index_response(context, Index(0))
            self.reads.serve_ready_reads(Index(0))

    def _send_reads(self) -> None:
        self.reads.maybe_send_read_index()

    # Test helpers

    def set_leader(self, leader: MemberID) -> None:
        self.raft.leader = leader
        self.raft.term += 1
        self.leadership.on_leader_or_members_changed()
        self.leader_forwarder.on_leader_changed()

    def set_applied_index(self, index: int) -> None:
        self.applier.index = Index(index)
        self.feed.publish(AppliedBatch())

    async def wait_for_proposals(self) -> list[Proposal]:
        """Wait for the next batch of proposals and return it."""
        while True:
            entries = self.proposer.take_batch()
            if entries:
                return [self.proposer.pop_pending(e.local.id) for e in entries]
            await asyncio.sleep(0)

    async def wait_for_conf_change(self) -> tuple[ConfChange, Caller]:
        """Wait until a configuration change is proposed, and return it with its caller."""
        await self.raft.conf_change_proposed.wait()
        self.raft.conf_change_proposed.clear()
        return self.raft.conf_changes.pop(0)
