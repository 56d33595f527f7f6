"""Collects the members' reports for the leader's sidecar, and carries out its decisions.

The sidecar can be paused or killed at any moment, so the fencing is done here. Each observation
permits at most one action, and only while it is recent and the term, the members and the alarms are
unchanged. The next observation starts after that action has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final, NamedTuple

from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.ipc import to_server
from kvorum._member.ipc.autopilot_action import (
    CLEAR_ALARM,
    COMPACT,
    DEFRAGMENT,
    MOVE_LEADER,
    AutopilotAction,
)
from kvorum._member.ipc.connection import Handler
from kvorum._member.server.autopilot.agent import (
    DEFRAGMENT_PATH,
    REPORT_TIMEOUT_SECONDS,
    AutopilotAgent,
)
from kvorum._member.server.consensus.awaitable_requests import (
    AwaitableCaller,
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._wire.pb import etcdserverpb, insightpb

MAX_OBSERVATION_AGE_SECONDS: Final = 5.0
SIZE_POLL_INTERVAL_SECONDS: Final = 0.25
GROWTH_FRACTION: Final = 0.02
"""If the database grows by this share of the quota, the next observation is due at once."""
WARNING_REPEAT_SECONDS: Final = 600.0
"""The same warning is not logged again for this long."""

lg = get_logger()


class _Observation(NamedTuple):
    """The leader's own state before it asked for the reports."""

    time: float
    committed: int
    fence: tuple[object, ...]


class AutopilotExecutor:
    """Handles the autopilot's calls."""

    def __init__(self, agent: AutopilotAgent) -> None:
        self._agent = agent
        self._state = agent.components.state
        self._raft = agent.components.consensus.raft
        self._metrics = metrics = agent.metrics
        self._record_event = agent.record_event
        self._observation: _Observation | None = None
        self._action_task: asyncio.Task[None] | None = None
        self._has_succeeded = self._is_blocked = False
        self._last_warning = ("", -inf)
        self._actions: dict[str, Callable[[int], Awaitable[None]]] = {
            COMPACT: self._compact,
            DEFRAGMENT: self._defragment,
            CLEAR_ALARM: self._clear_alarm,
            MOVE_LEADER: self._move_leader,
        }
        for kind in self._actions:
            metrics.actions.with_labels(kind)
            metrics.failures.with_labels(kind)
        metrics.paused.set_function(lambda: float(agent.is_paused))
        metrics.blocked.set_function(lambda: float(self._is_blocked and self._raft.is_leader))

    def get_handlers(self) -> list[Handler]:
        """Return the functions that the sidecar may call."""
        return [
            to_server.AUTOPILOT_OBSERVE.bind(self.observe),
            to_server.AUTOPILOT_PUBLISH.bind(self.publish),
            to_server.AUTOPILOT_EXECUTE.bind(
                lambda kind, target, text: self.execute(AutopilotAction(kind, target, text))
            ),
        ]

    async def observe(self, delay: float) -> bytes:
        """Return all members' reports as an encoded ``MembersResponse``, once this member leads and
        ``delay`` seconds have passed. The delay ends early if the database grows quickly."""
        self._observation = None
        if self._action_task is not None:
            await asyncio.wait((self._action_task,))  # an earlier sidecar may have started it
        await self._wait_until_due(delay)
        observation = _Observation(self._agent.clock(), self._raft.committed, self._get_fence())
        members = self._state.cluster.sorted_members()
        reports = await asyncio.gather(*map(self._agent.fetch_report, members))
        for report in reports:
            report.behind = max(0, observation.committed - report.applied)
        self._observation = observation
        return insightpb.MembersResponse(members=reports).SerializeToString()

    async def _wait_until_due(self, delay: float) -> None:
        backend, quota, clock = self._state.backend, self._state.quota.limit, self._agent.clock
        deadline, size, used = clock() + delay, backend.size(), backend.size_in_use()
        while clock() < deadline:
            await asyncio.sleep(min(delay, SIZE_POLL_INTERVAL_SECONDS))
            growth = max(backend.size() - size, backend.size_in_use() - used)
            if growth >= GROWTH_FRACTION * quota > 0:
                break
        leadership = self._agent.components.leadership
        while not self._raft.is_leader:
            self._is_blocked = False
            await leadership.wait_until(lambda: self._raft.is_leader, clock() + 3600)

    def _get_fence(self) -> tuple[object, ...]:
        """Return everything that must not change between an observation and its action."""
        state, raft, repair = self._state, self._raft, self._agent.components.repair
        return (
            raft.term,
            raft.leader,
            {id: raft.transport.active_since(id) for id in state.cluster.members},
            {(alarm.memberID, alarm.alarm) for alarm in state.alarms.get()},
            state.store.compact_rev,
            repair.divergence.get_outliers(),
            repair.health.rejection_error,
            self._agent.is_paused,
        )

    def publish(self, history: bytes, warning: str) -> None:
        """Record the sidecar's encoded ``HistoryEstimate``, and why it cannot free space that is
        needed. Either can be empty."""
        self._agent.history = insightpb.HistoryEstimate.FromString(history) if history else None
        self._is_blocked = bool(warning)
        now, (last_warning, warned_at) = self._agent.clock(), self._last_warning
        if warning and (warning != last_warning or now - warned_at >= WARNING_REPEAT_SECONDS):
            self._last_warning = (warning, now)
            self._record_event(warning, True)

    async def execute(self, action: AutopilotAction) -> bool:
        """Carry out an action, unless the last observation is out of date. Return whether it has
        succeeded. Raises EtcdError if there is no quorum."""
        observation, self._observation = self._observation, None
        try:
            # A majority confirms the leadership, and an acknowledged pause has been applied.
            await wait_for_read_index(self._agent.components.consensus.reads)
        except RequestFailedError:
            return False
        # In a separate task, so that the action is finished and recorded if the sidecar is killed.
        self._has_succeeded = False
        self._action_task = self._agent.tasks.spawn(self._run_action(action, observation))
        await asyncio.wait((self._action_task,))
        return self._has_succeeded

    def _is_permitted(self, action: AutopilotAction, observation: _Observation) -> bool:
        if (
            not self._raft.is_leader
            or observation.fence != self._get_fence()
            or self._agent.clock() - observation.time > MAX_OBSERVATION_AGE_SECONDS
        ):
            return False
        # Writes wait during a transfer, so the target must have little to catch up on.
        return (
            action.kind != MOVE_LEADER
            or self._raft.progress()[MemberID(action.target)].match >= observation.committed
        )

    async def _run_action(self, action: AutopilotAction, observation: _Observation | None) -> None:
        if observation is None or not self._is_permitted(action, observation):
            return
        lg.info("autopilot action", action=action.kind, description=action.description)
        self._record_event(f"The autopilot is {action.description}", False)
        self._metrics.actions.with_labels(action.kind).value += 1
        try:
            await self._actions[action.kind](action.target)
            self._has_succeeded = True
        except (EtcdError, RequestFailedError) as error:
            self._record_event(f"The autopilot's last action has failed: {error}", True)
            self._metrics.failures.with_labels(action.kind).value += 1

    # The actions

    async def _compact(self, revision: int) -> None:
        await self._propose("compaction", etcdserverpb.CompactionRequest(revision=revision))

    async def _clear_alarm(self, member: int) -> None:
        request = etcdserverpb.AlarmRequest(
            action=etcdserverpb.AlarmRequest.DEACTIVATE, memberID=member, alarm=etcdserverpb.NOSPACE
        )
        await self._propose("alarm", request)

    async def _propose(self, kind: str, request: object) -> None:
        caller = AwaitableCaller()
        self._agent.components.consensus.proposer.propose(kind, request, caller, leader_only=True)
        await caller

    async def _defragment(self, member: int) -> None:
        """Return once the member has started. Its reports show when it has finished."""
        agent, cluster = self._agent, self._state.cluster
        agent.turn = {self._raft.term: member}
        try:
            if member == cluster.local:
                has_started = await agent.defragment_if_permitted()
            else:
                urls = cluster.members[MemberID(member)].peer_urls
                response = await agent.peers.request(
                    urls, DEFRAGMENT_PATH, {}, timeout=2 * REPORT_TIMEOUT_SECONDS
                )
                has_started = response is not None and response.status == 200
        finally:
            agent.turn = {}
        if not has_started:
            raise RequestFailedError("the member did not confirm that it has started")

    async def _move_leader(self, member: int) -> None:
        # A failed transfer counts too, because it also holds up writes.
        self._agent.transferred_at = self._agent.clock()
        await self._agent.components.members.move_leader(MemberID(member))
