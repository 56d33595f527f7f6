"""The state of a cluster, as the rules see it.

For each report, a member probes all others, and adds when Raft last heard from them. Writes work if
a leader hears from a majority, and are refused if too many members have stopped or have no leader.
Otherwise, the result is unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from kvorum._wire.pb import insightpb as pb

LAG_THRESHOLD_ENTRIES: Final = 1000
"""A member that is at least this many entries behind does not keep up. In a busy cluster, members
can appear a few hundred entries behind because they are not all polled at the same instant."""
DISCONNECTED_AFTER_SECONDS: Final = 2.0
"""Seconds after which a member that does not respond to the leader no longer counts toward fault
tolerance."""


class WriteAvailability(Enum):
    """Whether a leader has a majority. Alarms can refuse writes even if it does."""

    AVAILABLE = auto()
    REFUSED = auto()
    UNKNOWN = auto()


class ClusterState(NamedTuple):
    """The cluster at the Unix time ``now``, in milliseconds. ``revision`` is the store's revision.

    ``traffic`` covers the last minute, and ``baseline_traffic`` the last hour. These, ``space`` and
    ``queues`` are None if unknown.
    """

    members: Sequence[pb.MemberReport]
    now: int
    revision: int = 0
    traffic: pb.TrafficResponse | None = None
    baseline_traffic: pb.TrafficResponse | None = None
    space: pb.SpaceResponse | None = None
    queues: pb.QueuesResponse | None = None

    @property
    def responsive_members(self) -> list[pb.MemberReport]:
        return [member for member in self.members if not member.silence]

    @property
    def unresponsive_members(self) -> list[pb.MemberReport]:
        return [member for member in self.members if member.silence]

    @property
    def voters(self) -> list[pb.MemberReport]:
        return [member for member in self.members if not member.learner]

    @property
    def is_local(self) -> bool:
        """Whether this is a single member that only its own machine can reach, as with
        ``embed.local``."""
        urls = [url for member in self.members for url in member.client_urls]
        return len(self.members) == 1 and {url.partition(":")[0] for url in urls} == {"unix"}

    @property
    def responsive_voters(self) -> list[pb.MemberReport]:
        """The voters that are responding."""
        return [member for member in self.voters if not member.silence]

    @property
    def quorum_size(self) -> int:
        """How many voters a write needs."""
        return len(self.voters) // 2 + 1

    @property
    def reporting_members(self) -> list[pb.MemberReport]:
        """The members that have reported on themselves."""
        return [member for member in self.responsive_members if not member.secondhand]

    @property
    def leader(self) -> pb.MemberReport | None:
        """The leader, if it has reported on itself and no member follows a later one."""
        term = max((member.term for member in self.reporting_members if member.leader), default=0)
        leaders = (
            member for member in self.reporting_members if member.state == pb.MemberReport.LEADER
        )
        return next((member for member in leaders if member.term >= term), None)

    @property
    def leaderless_voters(self) -> list[pb.MemberReport]:
        """The voters that report that they have no leader."""
        return [
            member
            for member in self.reporting_members
            if not (member.learner or member.leader or member.state == pb.MemberReport.LEADER)
        ]

    @property
    def write_availability(self) -> WriteAvailability:
        """Whether the members can commit a write. A missing response alone never decides this."""
        leader = self.leader
        if any(member.confirmed for member in self.reporting_members):
            return WriteAvailability.AVAILABLE
        if leader is not None and leader.links and self._has_live_quorum(leader):
            return WriteAvailability.AVAILABLE
        # A refused connection is a response: that machine is up, and the member is not running.
        stopped = [member for member in self.voters if has_stopped(member)]
        if len(self.voters) - len(stopped) - len(self.leaderless_voters) < self.quorum_size:
            return WriteAvailability.REFUSED
        if leader is not None and leader.links:
            return WriteAvailability.UNKNOWN
        # The leader has not reported its links, but it would step down if it lost its majority.
        return (
            WriteAvailability.AVAILABLE
            if any(map(_has_leader_contact, self.reporting_members))
            else WriteAvailability.UNKNOWN
        )

    def _has_live_quorum(self, leader: pb.MemberReport) -> bool:
        live = {leader.id, *(link.member for link in leader.links if link.live)}
        return sum(member.id in live for member in self.voters) >= self.quorum_size

    @property
    def has_majority(self) -> bool:
        """Whether a majority is known to be running."""
        return (
            len(self.responsive_voters) >= self.quorum_size
            or self.write_availability is WriteAvailability.AVAILABLE
        )

    @property
    def disconnected_voters(self) -> list[pb.MemberReport]:
        """The voters that are running, but do not take part in writes, although there is a
        leader."""
        if self.write_availability is not WriteAvailability.AVAILABLE:
            return []
        links = self.leader.links if self.leader else ()
        lost = {
            link.member
            for link in links
            if not link.connected or link.quiet >= DISCONNECTED_AFTER_SECONDS
        }
        lost.update(member.id for member in self.leaderless_voters)
        lost.difference_update(link.member for link in links if link.live)
        return [member for member in self.responsive_voters if member.id in lost]

    @property
    def healthy_voters(self) -> list[pb.MemberReport]:
        """The voters that take part in writes and keep up with them."""
        excluded = [*self.disconnected_voters, *self.diverged_members]
        return [
            member
            for member in self.responsive_voters
            if not (self.is_lagging(member) or member.integrity.blocked or member in excluded)
        ]

    @property
    def diverged_members(self) -> list[pb.MemberReport]:
        """The members whose data differs from that of the majority, or may do so."""
        outliers = {id for member in self.responsive_members for id in member.integrity.outliers}
        return [
            member for member in self.members if member.id in outliers or member.integrity.disputed
        ]

    @property
    def fault_tolerance(self) -> int:
        """How many more voters can fail before writes stop."""
        return max(0, len(self.healthy_voters) - self.quorum_size)

    def is_lagging(self, member: pb.MemberReport) -> bool:
        """Whether a member fails to keep up with the others."""
        # At high rates, entries committed between the requests to two members make one look behind.
        calls = sum(other.calls for other in self.responsive_members)
        return member.behind >= max(LAG_THRESHOLD_ENTRIES, calls / 2)

    def get_responsive_peers(self, member: pb.MemberReport) -> list[pb.MemberReport]:
        """Return all other members that are responding."""
        return [other for other in self.responsive_members if other.id != member.id]

    def get_members_with_alarm(self, alarm: str) -> list[pb.MemberReport]:
        return [member for member in self.members if alarm in member.alarms]

    @property
    def orphaned_alarms(self) -> list[pb.Alarm]:
        """The alarms of members that were removed. They stay in effect until they are disarmed."""
        ids = {member.id for member in self.members}
        return [
            alarm for alarm in _get_latest_alarms(self.members) or () if alarm.member not in ids
        ]


def _has_leader_contact(member: pb.MemberReport) -> bool:
    """Whether a member is in contact with its leader, as far as that is known."""
    if member.links:
        return any(link.live and link.member == member.leader for link in member.links)
    return bool(member.leader) and not member.HasField("confirmed")


def _get_latest_alarms(reports: Sequence[pb.MemberReport]) -> Sequence[pb.Alarm] | None:
    """Return the alarms according to the member that has applied the most, or None if unknown."""
    candidates = [report for report in reports if report.log_index]
    return max(candidates, key=lambda report: report.applied).cluster_alarms if candidates else None


def compute_lag(committed: int, applied: int, *, is_leader: bool) -> int:
    """Return how many entries a member is behind. A leader has every entry, and only lags if it
    cannot apply them as fast as they arrive."""
    lag = max(0, committed - applied)
    return 0 if is_leader and lag < LAG_THRESHOLD_ENTRIES else lag


def has_stopped(member: pb.MemberReport) -> bool:
    """Whether a member is known not to run. Otherwise, it may only be cut off."""
    return member.silence_cause == pb.MemberReport.REFUSED


def reconcile_member_reports(reports: list[pb.MemberReport]) -> list[pb.MemberReport]:
    """Correct each report with what the other members know, and return the reports.

    A member that anybody reaches is running, even if it did not respond to the querying member. A
    member that is behind may not know of its own alarm, or that it was disarmed.
    """
    links = [link for report in reports for link in report.links]
    running = {link.member for link in links if link.reached or link.live}
    with_leader = [report for report in reports if report.leader]
    leader = max(with_leader, key=lambda report: report.term).leader if with_leader else 0
    alarms = _get_latest_alarms(reports)
    for report in reports:
        if report.silence and report.id in running:
            report.silence, report.silence_cause = "", pb.MemberReport.OTHER
            report.secondhand = True
        if report.secondhand:
            report.state = pb.MemberReport.LEARNER if report.learner else pb.MemberReport.FOLLOWER
            if report.id == leader:
                report.state = pb.MemberReport.LEADER
        if alarms is not None:
            report.alarms[:] = [alarm.name for alarm in alarms if alarm.member == report.id]
    return reports
