"""Implements the Diagnose RPC: what is wrong with the cluster, since when, and what to do."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from kvorum._common.request_error_log import log_request_error
from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._operations.sidecar.insight.cached_result import CachedResult
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel, redact_message
from kvorum._operations.sidecar.insight.handlers.base import InsightHandler
from kvorum._operations.sidecar.insight.handlers.queues import QueuesHandler
from kvorum._operations.sidecar.insight.readable_keys import ReadableKeys
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState, WriteAvailability
from kvorum._operations.sidecar.insight.rules.resolution import is_about_removed_member, is_resolved
from kvorum._operations.sidecar.insight.rules.rule_engine import (
    SUPERSEDED_BY,
    add_queue_findings,
    diagnose_with_evidence,
    extract_cluster_state,
    get_finding_key,
    make_resolved_finding,
)
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._wire.pb import insightpb as pb

MAX_DIAGNOSIS_GAP_MS: Final = 15_000
"""Milliseconds. If the last diagnosis is at most this old, new problems have started since then."""
RESOLVED_RETENTION_MS: Final = 60_000
"""Milliseconds for which resolved findings are shown."""
SECONDS_PER_MINUTE: Final = 60
SECONDS_PER_HOUR: Final = 3600
STATISTICS_TIMEOUT_SECONDS: Final = 0.3
"""Seconds for which a diagnosis waits for statistics after the members have reported."""
ELECTION_WAIT_SECONDS: Final = 2.2
"""Maximum seconds for which a diagnosis waits for a new leader. By default, an election starts at
most two seconds after the leader has failed."""
MAX_COLLECTION_SECONDS: Final = 6.0
"""Seconds. Collecting the reports only takes longer if this member was frozen in between."""
STATISTICS_MAX_AGE_SECONDS: Final = 30.0
"""Seconds for which earlier statistics are used if the new ones are late."""
_STATISTICS_REQUESTS: Final[dict[str, tuple[str, Message]]] = {
    "traffic": ("Traffic", pb.TrafficRequest(range=SECONDS_PER_MINUTE)),
    "usual": ("Traffic", pb.TrafficRequest(range=SECONDS_PER_HOUR, limit=100, average=True)),
    "space": ("Space", pb.SpaceRequest(by_growth=True)),
}


class DiagnoseHandler(InsightHandler):
    """Applies the rules to the reports of all members. Concurrent requests share one diagnosis."""

    method = "Diagnose"
    request_type = pb.DiagnoseRequest

    def __init__(self, insight: InsightState, queues: QueuesHandler) -> None:
        super().__init__(insight)
        self._queues = queues
        self._cached_state = CachedResult(self.context.loop, self._collect_current_state)
        self._cached_diagnosis = CachedResult(self.context.loop, self._diagnose)
        self._cache_key: tuple[object, ...] = ()
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._statistics_task: asyncio.Task[None] | None = None
        self._statistics: dict[str, tuple[float, Any]] = {}
        self._history = FindingTracker()
        self._public_history = FindingTracker()

    async def handle_local(self, request: pb.DiagnoseRequest) -> pb.DiagnoseResponse:
        # Invalidate the cache when a suggested command has taken effect, so that the next one is
        # suggested immediately.
        status = await self.context.fetch_status()
        # A cached diagnosis is also stale once the leader or the connections have changed.
        connected = [
            member for member, (is_connected, _) in status.contacts.items() if is_connected
        ]
        size = (status.size, status.quota) if status.alarms else None
        is_paused = pb.AutopilotReport.FromString(status.autopilot).paused
        cache_key = (status.alarms, status.compacted, size, status.leader, connected, is_paused)
        if cache_key != self._cache_key:
            self._cache_key = cache_key
            self._cached_state.invalidate()
            self._cached_diagnosis.invalidate()
        return self.filter_public_response(request, await self._cached_diagnosis.get())

    def filter_public_response(
        self, request: pb.DiagnoseRequest, public_response: Any
    ) -> pb.DiagnoseResponse:
        response = pb.DiagnoseResponse()
        response.CopyFrom(public_response)
        return response

    async def add_readable_parts(
        self, request: pb.DiagnoseRequest, response: pb.DiagnoseResponse
    ) -> pb.DiagnoseResponse:
        cluster, readable = extract_cluster_state(response), ReadableKeys(request)
        may_read = not readable.is_limited or bool(request.readable.spans)
        # No worker can run without a majority, and then the diagnosis must not wait.
        if may_read and cluster.write_availability is WriteAvailability.AVAILABLE:
            add_queue_findings(response, await self._queues.check(readable))
        if not request.evidence:
            response.ClearField("evidence")
        return response

    async def build_public_response(self, request: pb.DiagnoseRequest) -> pb.DiagnoseResponse:
        # These findings are based only on data that every user may see, so they cannot reveal more.
        return _diagnose_with_history(
            redact_cluster_state(await self._cached_state.get()), self._public_history
        )

    async def _diagnose(self) -> pb.DiagnoseResponse:
        return _diagnose_with_history(await self._cached_state.get(), self._history)

    async def _collect_current_state(self) -> ClusterState:
        started_at = self.context.loop.time()
        cluster = await self._collect_cluster_state()
        # Members that have responded so long ago may have stopped since.
        if self.context.loop.time() - started_at > MAX_COLLECTION_SECONDS:
            return await self._collect_cluster_state()
        return cluster

    async def _collect_cluster_state(self) -> ClusterState:
        """Return the cluster state as soon as the members have reported. Statistics are slowest
        when the cluster is busy, and must not delay the diagnosis."""
        loop = self.context.loop
        members_task = loop.create_task(self._fetch_member_reports())
        if self._statistics_task is None or self._statistics_task.done():
            self._statistics_task = self._tasks.spawn(self._refresh_statistics())
        members = await members_task
        await asyncio.wait((self._statistics_task,), timeout=STATISTICS_TIMEOUT_SECONDS)
        now = round(self.context.unix_time() * 1000)
        revision = (await self.context.fetch_status()).revision
        statistics = self._statistics
        traffic, baseline, space = (
            statistics[name][1]
            if name in statistics and loop.time() - statistics[name][0] < STATISTICS_MAX_AGE_SECONDS
            else None
            for name in _STATISTICS_REQUESTS
        )
        return ClusterState(members, now, revision, traffic, baseline, space)

    async def _fetch_member_reports(self) -> Sequence[pb.MemberReport]:
        """Return the members' reports. During an election, wait for its result, as clients do."""
        loop = self.context.loop
        deadline = loop.time() + ELECTION_WAIT_SECONDS
        while True:
            started_at = loop.time()
            response: pb.MembersResponse = await self.insight.query("Members", pb.MembersRequest())
            cluster = ClusterState(response.members, 0)
            is_electing = (
                cluster.has_majority
                and cluster.write_availability is not WriteAvailability.AVAILABLE
            )
            # Another round would take as long as this one.
            if not is_electing or loop.time() + (loop.time() - started_at) > deadline:
                return response.members
            await asyncio.sleep(ELECTION_WAIT_SECONDS / 10)

    async def _refresh_statistics(self) -> None:
        async def fetch_and_cache(name: str) -> None:
            response = await self._query_or_none(*_STATISTICS_REQUESTS[name])
            self._statistics[name] = self.context.loop.time(), response

        await asyncio.gather(*map(fetch_and_cache, _STATISTICS_REQUESTS))

    async def _query_or_none(self, method: str, request: Message) -> Any:
        """Return the response of another method, or None if it fails. The diagnosis then uses only
        the rest."""
        try:
            return await self.insight.query(method, request)
        except Exception as error:
            log_request_error(f"diagnosis: {method}", error)
            return None


def redact_cluster_state(cluster: ClusterState) -> ClusterState:
    """Return the part of the cluster state that every user may see. It does not include traffic."""
    members = pb.MembersResponse(members=cluster.members)
    redact_message(AccessLevel.USERS, members)
    space = None
    if cluster.space is not None:
        space = pb.SpaceResponse()
        space.CopyFrom(cluster.space)
        redact_message(AccessLevel.USERS, space)
    return ClusterState(members.members, cluster.now, cluster.revision, space=space)


def _diagnose_with_history(cluster: ClusterState, history: FindingTracker) -> pb.DiagnoseResponse:
    response = diagnose_with_evidence(cluster)
    findings = history.update(list(response.findings), cluster)
    del response.findings[:]
    response.findings.extend(findings)
    return response


class _Problem(NamedTuple):
    """A finding when it was last reported, and the members that reported on themselves then.
    ``ended`` is when it was found to be resolved, or 0."""

    finding: pb.Finding
    witnesses: list[str]
    ended: int = 0


class FindingTracker:
    """Tracks when findings started, and which have just been resolved. There are at most a few for
    each member."""

    def __init__(self) -> None:
        self._problems: dict[tuple[object, ...], _Problem] = {}
        self._updated_at = 0

    def update(self, findings: list[pb.Finding], cluster: ClusterState) -> list[pb.Finding]:
        """Add start times to the current findings, and append those that have been resolved."""
        is_continuous = cluster.now - self._updated_at < MAX_DIAGNOSIS_GAP_MS
        if not is_continuous:
            # Anything may have ended in the meantime, and started again.
            self._problems = {key: old for key, old in self._problems.items() if old.ended}
        for finding in findings:
            self._set_start_time(finding, cluster.now if is_continuous else None)
        earlier = {
            key: updated
            for key, problem in self._problems.items()
            if not _is_continued(problem.finding, findings)
            and (updated := _update_unreported(problem, cluster))
        }
        witnesses = [member.name for member in cluster.reporting_members]
        current = {get_finding_key(finding): _Problem(finding, witnesses) for finding in findings}
        self._problems, self._updated_at = earlier | current, cluster.now
        resolved = [make_resolved_finding(old.finding, old.ended) for old in earlier.values()]
        # Several findings can end with the same words.
        return [*findings, *{old.fault: old for old in resolved if old.ended}.values()]

    def _set_start_time(self, finding: pb.Finding, now: int | None) -> None:
        previous = self._problems.get(get_finding_key(finding))
        if previous is not None and not previous.ended:
            if previous.finding.HasField("since"):
                finding.since = previous.finding.since
        # A finding without a member, link or address is general advice, and has no start time.
        elif (
            now is not None
            and not finding.HasField("since")
            and (finding.member or finding.link or finding.address)
        ):
            finding.since = now


def _is_continued(old: pb.Finding, findings: list[pb.Finding]) -> bool:
    """Whether a current finding is about the same problem. A flood may continue under another
    prefix, and a problem may spread from one member to all, remain on one, or get worse."""
    return any(
        finding.rule in SUPERSEDED_BY.get(old.rule, ())
        or (finding.rule == old.rule and (not old.member or finding.member in (old.member, "")))
        for finding in findings
    )


def _update_unreported(problem: _Problem, cluster: ClusterState) -> _Problem | None:
    """Return a problem that no rule reports any more, or None if it can be forgotten. Until it is
    known to be resolved, it is kept without being shown."""
    if is_about_removed_member(problem.finding, cluster):
        return None
    if not is_resolved(problem.finding, cluster, problem.witnesses):
        return None if problem.ended else problem
    ended = problem.ended or cluster.now
    return problem._replace(ended=ended) if cluster.now - ended < RESOLVED_RETENTION_MS else None
