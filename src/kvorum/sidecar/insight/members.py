"""Implements the method Members: what each member reports about itself, and others about it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from kvorum.common.jsontext import parse_json
from kvorum.common.pb import insightpb as pb
from kvorum.common.types import MemberID
from kvorum.member.alarm import alarm_name
from kvorum.member.ipc.lastwords import decode_words
from kvorum.member.ipc.observed import Status
from kvorum.member.membership import ClusterMember
from kvorum.sidecar.insight.insight import Insight
from kvorum.sidecar.insight.lastwords import as_message, assign_last_words
from kvorum.sidecar.insight.others import OF_ETCD, PATIENCE, Heard
from kvorum.sidecar.insight.questions import Question
from kvorum.sidecar.insight.rules.advice import NEVER_STARTED
from kvorum.sidecar.insight.rules.scene import settled
from kvorum.sidecar.insight.rules.validation import validate
from kvorum.sidecar.insight.traffic_past import quantile
from kvorum.version import ETCD_VERSION, VERSION

RELEASE: Final = f"kvorum {VERSION}"
RECENT: Final = 20.0
"""Seconds. Older calls are not included in the current latency."""
LATELY: Final = 0.8
"""Seconds without a heartbeat, or a response to one, after which a link no longer counts as live.
It is less than `PATIENCE`, so a member that froze before a probe is not live after it."""


class MembersQuestion(Question):
    """The member that receives the request adds what a member cannot know about itself: how far it
    is behind, how much its clock differs, and why it is not responding."""

    method = "Members"
    request = pb.MembersRequest
    for_others = True

    def __init__(self, insight: Insight) -> None:
        super().__init__(insight)
        self._probes: dict[MemberID, asyncio.Task[Heard]] = {}

    def _probe(self, other: ClusterMember) -> asyncio.Future[Heard]:
        """Return the result of a probe of another member. Concurrent requests share one."""
        probe = self._probes.get(other.id)
        if probe is None:
            probe = self.known.loop.create_task(self.insight.others.probe(other))
            self._probes[other.id] = probe
            probe.add_done_callback(lambda _: self._probes.pop(other.id))
        return asyncio.shield(probe)

    async def here(self, request: pb.MembersRequest) -> pb.MembersResponse:
        self.insight.disk.begin()
        probes = await asyncio.gather(*map(self._probe, self.known.others()))
        report, _ = await self._report(probes)
        if request.HasField("clock"):
            report.clock_offset = self.known.unix_time() - request.clock
        return pb.MembersResponse(members=[report])

    async def _report(self, probes: Sequence[Heard]) -> tuple[pb.MemberReport, Status]:
        disk = self.insight.disk
        await disk.look()
        status = await self.known.status()
        report = pb.MemberReport(
            release=RELEASE,
            version=ETCD_VERSION,
            certificates=disk.certificates,
            certificates_unknown=disk.lacks_certificates,
            links=[self._link(probe, status) for probe in probes],
        )
        self._describe(report, status)
        self._measure(report, status)
        return report, status

    def _link(self, probe: Heard, status: Status) -> pb.Link:
        other = probe.member
        connected, quiet = status.contacts.get(other.id, (False, -1.0))
        return pb.Link(
            member=other.id,
            url=next(iter(other.peer_urls), ""),
            reached=probe.answer is not None,
            error=probe.silence,
            connected=connected,
            quiet=quiet if quiet >= 0 else None,
            live=connected and 0 <= quiet <= max(LATELY, 2 * self.known.config.tick),
        )

    def _describe(self, report: pb.MemberReport, status: Status) -> None:
        """Add this member's identity and its role in the cluster."""
        me = self.known.find(self.known.member)
        report.id = me.id
        report.name = me.name or self.known.config.name
        report.client_urls.extend(me.client_urls)
        report.peer_urls.extend(me.peer_urls)
        if self.insight.launches.own is not None:
            report.launch.CopyFrom(self.insight.launches.own)
            report.launch.ClearField("command")
        report.integrity.MergeFromString(status.integrity)
        report.compacted = max(0, status.compacted)
        report.state, report.learner = _state(status, me), me.is_learner
        report.term, report.leader = status.term, status.leader
        report.committed, report.applied = status.committed, status.applied
        report.log_term, report.log_index = status.last_entry
        for member, alarm in status.alarms:
            report.cluster_alarms.add(member=member, name=alarm_name(alarm))
        report.alarms.extend(one.name for one in report.cluster_alarms if one.member == me.id)
        report.heard_words.extend(as_message(decode_words(one)) for one in status.last_words)
        if self.insight.backups is not None:
            report.backup.CopyFrom(self.insight.backups.report(status))

    def _measure(self, report: pb.MemberReport, status: Status) -> None:
        pulse, space = self.insight.pulse, self.insight.disk.space
        report.started = round(self.known.started * 1000)
        report.db_size, report.db_size_in_use = status.size, status.used
        if status.quota > 0:
            report.quota = status.quota
        if space is not None:
            report.disk_free, report.disk_size = space
        report.memory, report.repaired = status.memory, self.insight.events.repaired
        report.calls, report.cpu = pulse.rates()
        answered = self._time_to_answer()
        if answered >= 0:
            report.call_p99 = answered
        report.sync_history.extend(pulse.syncs.history())
        # While a disk hangs, no sync finishes, so none is counted. Instead, use the time that the
        # current write has taken so far.
        for name, share in (("sync_p50", 0.5), ("sync_p99", 0.99)):
            seconds = pulse.syncs.recent(share)
            if status.log_waits > max(seconds or 0.0, 1.0):
                seconds = status.log_waits
            if seconds is not None:
                setattr(report, name, seconds)

    def _time_to_answer(self) -> float:
        """Return the p99 latency of recent calls in seconds, or -1 if there were none. Calls that
        wait on purpose do not count."""
        times: dict[int, float] = {}
        oldest = self.known.unix_time() - RECENT
        for period in reversed(self.insight.traffic.latest()):
            if period.start < oldest:
                break
            for bucket, calls in period.total.times.items():
                times[bucket] = times.get(bucket, 0.0) + calls
        return quantile(times, 0.99)

    async def answer(self, request: pb.MembersRequest) -> pb.MembersResponse:
        if request.local:
            return await self.here(request)
        self.insight.disk.begin()
        others = self.known.others()
        probing = [self._probe(other) for other in others]
        reports = await asyncio.gather(*map(self._ask, others, probing))
        # This comes last. Otherwise, the others would seem to be behind by the entries that were
        # committed since they responded.
        here, status = await self._report([probe.result() for probe in probing])
        here.clock_offset = 0.0
        reports = settled([here, *reports])
        assign_last_words(reports)
        now = round(self.known.unix_time() * 1000)
        for report in reports:
            if not report.silence:
                report.last_heard = now
                self.insight.pulse.answered(MemberID(report.id))
        _compare(reports, status)
        reports.sort(key=lambda report: (report.name, report.id))
        return pb.MembersResponse(members=reports)

    async def _ask(self, other: ClusterMember, probe: asyncio.Future[Heard]) -> pb.MemberReport:
        """Return another member's report, or what this member knows about it if there is none."""
        clock = self.known.unix_time()
        heard = await self.insight.others.ask_running(
            probe,
            other,
            self.method,
            pb.MembersRequest(local=True, clock=clock),
            answer=pb.MembersResponse,
        )
        probed = probe.result()
        if heard.answer is not None and heard.answer.members:
            report = _as_report_of(other, heard.answer.members[0])
            self.insight.launches.note(other, report.launch)
            report.clock_offset = _least_offset(report.clock_offset, heard.seconds)
        else:
            report = self._of(other)
            if heard.silence == OF_ETCD and not probed.silence:
                report.release = "etcd"
                report.version = str((await self._get(other, "/version")).get("etcdserver", ""))
            elif probed.answer is None:
                # Members publish their names when they start.
                report.silence = (probed.silence or heard.silence) if other.name else NEVER_STARTED
                return report
            report.secondhand = True
        # A probe is quick, so it shows the clock more precisely than a report does.
        if (theirs := _time_in(probed.answer)) is not None:
            report.clock_offset = _least_offset(theirs - probed.asked, probed.seconds)
        return report

    def _of(self, member: ClusterMember) -> pb.MemberReport:
        """Return what this member knows about one that has not responded."""
        heard = self.insight.pulse.last_heard(member.id)
        return pb.MemberReport(
            id=member.id,
            name=member.name or f"{member.id:x}",
            client_urls=member.client_urls,
            peer_urls=member.peer_urls,
            launch=self.insight.launches.of(member),
            learner=member.is_learner,
            last_heard=None if heard is None else round(heard * 1000),
        )

    async def _get(self, member: ClusterMember, path: str) -> dict[str, Any]:
        """Return the JSON object at a path of another member, or an empty one if there is none."""
        for url in member.peer_urls:
            _, body, _ = await self.known.server.ask("http", url, path, b"", PATIENCE)
            try:
                found = parse_json(body)
            except ValueError:
                continue
            if isinstance(found, dict):
                return found
        return {}


def _time_in(probed: bytes | None) -> float | None:
    """Return the Unix time in the response to a probe, or None if there is none."""
    try:
        return datetime.fromisoformat(parse_json(probed or b"")["Now"]).timestamp()
    except (ValueError, TypeError, KeyError):
        return None


def _least_offset(seen: float, seconds: float) -> float:
    """Return the minimum difference between another clock and this one. The other clock was read at
    some time during the ``seconds`` after this one, and was ahead by ``seen``. The exact time is
    unknown, because connecting or loading modules may have taken most of it."""
    return sorted((seen - seconds, 0.0, seen))[1]


def _compare(reports: list[pb.MemberReport], status: Status) -> None:
    """Set how far each member is behind the one that has committed the most. If a member has not
    responded, the leader knows which entries it has."""
    committed = max(report.committed for report in reports)
    for report in reports:
        # Until a member has responded to this leader, its position is unknown.
        has = report.applied or status.matches.get(MemberID(report.id))
        if has:
            report.behind = max(0, committed - has)


def _as_report_of(member: ClusterMember, report: pb.MemberReport) -> pb.MemberReport:
    """Validate a report. Who has sent it is known from the member list, whatever it claims."""
    report.id, report.name = member.id, member.name or f"{member.id:x}"
    report.client_urls[:], report.peer_urls[:] = member.client_urls, member.peer_urls
    return validate(report)


def _state(status: Status, me: ClusterMember) -> pb.MemberReport.State.ValueType:
    if status.is_leader:
        return pb.MemberReport.LEADER
    if me.is_learner:
        return pb.MemberReport.LEARNER
    return pb.MemberReport.FOLLOWER if status.leader else pb.MemberReport.CANDIDATE
