"""The state of a cluster, as the rules see it."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from kvorum.common.pb import insightpb as pb

MANY_ENTRIES: Final = 1000
"""A member that is at least this many entries behind does not keep up. In a busy cluster, members
can appear a few hundred entries behind because they are not all asked at the same instant."""
DETACHED: Final = 2.0
"""Seconds after which a member that does not respond to the leader no longer counts as a spare."""


class Writability(Enum):
    """Whether a leader has a majority. Alarms can refuse writes even if it does."""

    WORK = auto()
    REFUSED = auto()
    UNKNOWN = auto()


class Scene(NamedTuple):
    """The cluster at the Unix time ``now``, in milliseconds. ``revision`` is the store's revision.

    ``traffic`` covers the last minute, and ``usual`` the last hour. These and ``space`` are None if
    unknown.
    """

    members: Sequence[pb.MemberReport]
    now: int
    revision: int = 0
    traffic: pb.TrafficResponse | None = None
    usual: pb.TrafficResponse | None = None
    space: pb.SpaceResponse | None = None

    @property
    def answering(self) -> list[pb.MemberReport]:
        return [member for member in self.members if not member.silence]

    @property
    def silent(self) -> list[pb.MemberReport]:
        return [member for member in self.members if member.silence]

    @property
    def voters(self) -> list[pb.MemberReport]:
        return [member for member in self.members if not member.learner]

    @property
    def present(self) -> list[pb.MemberReport]:
        """The voters that are responding."""
        return [member for member in self.voters if not member.silence]

    @property
    def majority(self) -> int:
        """How many voters a write needs."""
        return len(self.voters) // 2 + 1

    @property
    def witnesses(self) -> list[pb.MemberReport]:
        """The members that have reported on themselves."""
        return [member for member in self.answering if not member.secondhand]

    @property
    def leader(self) -> pb.MemberReport | None:
        """The leader, if it has reported on itself and no member follows a later one."""
        term = max((member.term for member in self.witnesses if member.leader), default=0)
        leaders = (member for member in self.witnesses if member.state == pb.MemberReport.LEADER)
        return next((member for member in leaders if member.term >= term), None)

    @property
    def leaderless(self) -> list[pb.MemberReport]:
        """The voters that report that they have no leader."""
        return [
            member
            for member in self.witnesses
            if not (member.learner or member.leader or member.state == pb.MemberReport.LEADER)
        ]

    @property
    def writes(self) -> Writability:
        """Whether the members can agree on a write. Silence alone never decides this."""
        leader = self.leader
        if any(member.confirmed for member in self.witnesses):
            return Writability.WORK
        if leader is not None and leader.links and self._backed(leader):
            return Writability.WORK
        # A refused connection is a response: that machine is up, and the member is not running.
        stopped = [member for member in self.voters if "refused" in member.silence]
        if len(self.voters) - len(stopped) - len(self.leaderless) < self.majority:
            return Writability.REFUSED
        if leader is not None and leader.links:
            return Writability.UNKNOWN
        # The leader has not said what it knows, but it steps down if it loses its majority.
        return Writability.WORK if any(map(_is_led, self.witnesses)) else Writability.UNKNOWN

    def _backed(self, leader: pb.MemberReport) -> bool:
        live = {leader.id, *(link.member for link in leader.links if link.live)}
        return sum(member.id in live for member in self.voters) >= self.majority

    @property
    def has_majority(self) -> bool:
        """Whether a majority is known to be running."""
        return len(self.present) >= self.majority or self.writes is Writability.WORK

    @property
    def detached(self) -> list[pb.MemberReport]:
        """The voters that are running, but do not take part in writes, although there is a
        leader."""
        if self.writes is not Writability.WORK:
            return []
        links = self.leader.links if self.leader else ()
        lost = {link.member for link in links if not link.connected or link.quiet >= DETACHED}
        lost.update(member.id for member in self.leaderless)
        lost.difference_update(link.member for link in links if link.live)
        return [member for member in self.present if member.id in lost]

    @property
    def current(self) -> list[pb.MemberReport]:
        """The voters that take part in writes and keep up with them."""
        excluded = [*self.detached, *self.diverged]
        return [
            one
            for one in self.present
            if not (self.lags(one) or one.integrity.blocked or one in excluded)
        ]

    @property
    def diverged(self) -> list[pb.MemberReport]:
        """The members whose data differs from that of the majority, or may do so."""
        outliers = {id for member in self.answering for id in member.integrity.outliers}
        return [one for one in self.members if one.id in outliers or one.integrity.disputed]

    @property
    def spare(self) -> int:
        """How many more voters can fail before writes stop."""
        return max(0, len(self.current) - self.majority)

    def lags(self, member: pb.MemberReport) -> bool:
        """Whether a member fails to keep up with the others."""
        # At high rates, entries committed between the requests to two members make one look behind.
        calls = sum(other.calls for other in self.answering)
        return member.behind >= max(MANY_ENTRIES, calls / 2)

    def others(self, member: pb.MemberReport) -> list[pb.MemberReport]:
        """Return all other members that are responding."""
        return [other for other in self.answering if other.id != member.id]

    def alarmed(self, alarm: str) -> list[pb.MemberReport]:
        return [member for member in self.members if alarm in member.alarms]

    @property
    def stray_alarms(self) -> list[pb.Alarm]:
        """The alarms of members that were removed. They stay in effect until they are disarmed."""
        ids = {member.id for member in self.members}
        return [alarm for alarm in _newest_alarms(self.members) or () if alarm.member not in ids]


def _is_led(member: pb.MemberReport) -> bool:
    """Whether a member hears from its leader, as far as that is known."""
    if member.links:
        return any(link.live and link.member == member.leader for link in member.links)
    return bool(member.leader) and not member.HasField("confirmed")


def _newest_alarms(reports: Sequence[pb.MemberReport]) -> Sequence[pb.Alarm] | None:
    """Return the alarms according to the member that has applied the most, or None if unknown."""
    knowing = [report for report in reports if report.log_index]
    return max(knowing, key=lambda report: report.applied).cluster_alarms if knowing else None


def settled(reports: list[pb.MemberReport]) -> list[pb.MemberReport]:
    """Correct each report with what the other members know, and return the reports.

    A member that anybody reaches is running, even if it did not respond to the member that asked. A
    member that is behind may not know of its own alarm, or that it was disarmed.
    """
    links = [link for report in reports for link in report.links]
    running = {link.member for link in links if link.reached or link.live}
    led = [report for report in reports if report.leader]
    leader = max(led, key=lambda report: report.term).leader if led else 0
    alarms = _newest_alarms(reports)
    for report in reports:
        if report.silence and report.id in running:
            report.silence, report.secondhand = "", True
        if report.secondhand:
            report.state = pb.MemberReport.LEARNER if report.learner else pb.MemberReport.FOLLOWER
            if report.id == leader:
                report.state = pb.MemberReport.LEADER
        if alarms is not None:
            report.alarms[:] = [alarm.name for alarm in alarms if alarm.member == report.id]
    return reports
