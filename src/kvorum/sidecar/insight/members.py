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
from kvorum.sidecar.insight.lastwords import as_message, assign_last_words
from kvorum.sidecar.insight.others import OF_ETCD, PATIENCE, Heard
from kvorum.sidecar.insight.questions import Question
from kvorum.sidecar.insight.rules.advice import NEVER_STARTED
from kvorum.sidecar.insight.traffic_past import quantile
from kvorum.version import ETCD_VERSION, VERSION

RELEASE: Final = f"kvorum {VERSION}"
RECENT: Final = 20.0
"""Seconds. Older calls are not included in the current latency."""


class MembersQuestion(Question):
    """The member that receives the request adds what a member cannot know about itself: how far it
    is behind, how much its clock differs, and why it is not responding."""

    method = "Members"
    request = pb.MembersRequest
    for_others = True

    async def here(self, request: pb.MembersRequest) -> pb.MembersResponse:
        return (await self._here(request))[0]

    async def _here(self, request: pb.MembersRequest) -> tuple[pb.MembersResponse, Status]:
        disk = self.insight.disk
        await disk.look()
        status = await self.known.status()
        report = pb.MemberReport(
            release=RELEASE, version=ETCD_VERSION, certificates=disk.certificates
        )
        self._describe(report, status)
        self._measure(report, status)
        if request.HasField("clock"):
            report.clock_offset = self.known.unix_time() - request.clock
        return pb.MembersResponse(members=[report]), status

    def _describe(self, report: pb.MemberReport, status: Status) -> None:
        """Add this member's identity and its role in the cluster."""
        me = self.known.find(self.known.member)
        report.id = me.id
        report.name = me.name or self.known.config.name
        report.client_urls.extend(me.client_urls)
        report.peer_urls.extend(me.peer_urls)
        if self.insight.launches.own is not None:
            report.launch.CopyFrom(self.insight.launches.own)
        report.compacted = max(0, status.compacted)
        report.corrupt.extend(of for of, alarm in status.alarms if alarm_name(alarm) == "CORRUPT")
        report.state, report.learner = _state(status, me), me.is_learner
        report.term, report.leader = status.term, status.leader
        report.committed, report.applied = status.committed, status.applied
        report.alarms.extend(_alarms(me.id, status))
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
        asked = pb.MembersRequest(local=True, clock=self.known.unix_time())
        others = await self.insight.others.ask(self.method, asked, pb.MembersResponse)
        status = await self.known.status()
        foreign = (heard.member for heard in others if heard.silence == OF_ETCD)
        reports = await asyncio.gather(*(self._ask_etcd(one, status) for one in foreign))
        # This comes last. Otherwise, the others would seem to be behind by the entries that were
        # committed since they responded.
        here, status = await self._here(pb.MembersRequest())
        here.members[0].clock_offset = 0.0
        here.members.extend(reports)
        others = [one for one in others if one.silence != OF_ETCD]
        return self._together(here, others, status)

    def _together(
        self, here: pb.MembersResponse, others: Sequence[Heard], status: Status
    ) -> pb.MembersResponse:
        reports = list(here.members)
        for heard in others:
            if heard.answer is None:
                report = self._of(heard.member, status)
                # Members publish their names when they start.
                report.silence = heard.silence if heard.member.name else NEVER_STARTED
                reports.append(report)
                continue
            self.insight.pulse.answered(heard.member.id)
            for report in heard.answer.members:
                self.insight.launches.note(heard.member, report.launch)
                report.clock_offset = _least_offset(report.clock_offset, heard.seconds)
                reports.append(report)
        assign_last_words(reports)
        now = round(self.known.unix_time() * 1000)
        for report in reports:
            if not report.silence:
                report.last_heard = now
        _compare(reports, status)
        reports.sort(key=lambda report: (report.name, report.id))
        return pb.MembersResponse(members=reports)

    def _of(self, member: ClusterMember, status: Status) -> pb.MemberReport:
        """Return what this member knows about one that has not responded."""
        heard = self.insight.pulse.last_heard(member.id)
        return pb.MemberReport(
            id=member.id,
            name=member.name or f"{member.id:x}",
            client_urls=member.client_urls,
            peer_urls=member.peer_urls,
            launch=self.insight.launches.of(member),
            learner=member.is_learner,
            alarms=_alarms(member.id, status),
            last_heard=None if heard is None else round(heard * 1000),
        )

    async def _ask_etcd(self, member: ClusterMember, status: Status) -> pb.MemberReport:
        """Read the version and the time of an etcd member, which it serves over HTTP."""
        report = self._of(member, status)
        report.release = "etcd"
        report.state = pb.MemberReport.FOLLOWER
        if member.is_learner:
            report.state = pb.MemberReport.LEARNER
        elif status.leader == member.id:
            report.state = pb.MemberReport.LEADER
        versions = await self._get(member, "/version")
        report.version = str(versions.get("etcdserver", ""))
        began, asked = self.known.loop.time(), self.known.unix_time()
        probe = await self._get(member, "/raft/probing")
        if "Now" in probe:
            theirs = datetime.fromisoformat(str(probe["Now"])).timestamp()
            seconds = self.known.loop.time() - began
            report.clock_offset = _least_offset(theirs - asked, seconds)
        return report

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


def _alarms(member: MemberID, status: Status) -> list[str]:
    return [alarm_name(alarm) for of, alarm in status.alarms if of == member]


def _state(status: Status, me: ClusterMember) -> pb.MemberReport.State.ValueType:
    if status.is_leader:
        return pb.MemberReport.LEADER
    if me.is_learner:
        return pb.MemberReport.LEARNER
    return pb.MemberReport.FOLLOWER if status.leader else pb.MemberReport.CANDIDATE
