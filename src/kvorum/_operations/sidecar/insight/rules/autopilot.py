"""Decides what the autopilot does next. `doctor` derives its advice from the same functions.

A decision depends only on the members' current reports. So there is no plan to lose when the leader
changes: the next leader sees what is left to do.

What is unknown is protected. History counts as new after a start, and backups need everything
unless the member that takes them says otherwise.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum._member.ipc.autopilot_action import (
    CLEAR_ALARM,
    COMPACT,
    DEFRAGMENT,
    MOVE_LEADER,
    AutopilotAction,
)
from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_duration,
    format_percent,
    format_size,
    median_low,
)
from kvorum._operations.sidecar.insight.rules.quota import (
    QUOTA_WARNING_FRACTION,
    get_data_bytes,
    get_quota_usage,
    has_quota_headroom,
    suggest_larger_quota,
)
from kvorum._operations.sidecar.insight.rules.thresholds import SLOW_FSYNC_SECONDS
from kvorum._wire.pb import insightpb as pb

HIGH_WATERMARK: Final = 0.7
"""The share of the quota at which space is freed. The rest is for writes in the meantime."""
LOW_WATERMARK: Final = 0.55
"""The share of the quota that a compaction aims for."""
MIN_COMPACTION_GAIN: Final = 0.05
MIN_DEFRAGMENT_GAIN: Final = 0.1
"""The shares of the quota that an action must free, unless writes are already refused."""
DISK_RESERVE_BYTES: Final = 256 << 20
"""Disk space that must remain for the log during a defragmentation. A full disk stops a member."""
SLOW_LEADER_FACTOR: Final = 8
"""How many times slower the leader's best second must be than a follower's worst."""
MIN_SLOW_SYNC_SECONDS: Final = 0.005
"""A leader with faster syncs is not worth replacing."""

PAUSED: Final = "it is paused"
LIVE_DATA: Final = "current keys take up most of the quota"
LAST_DELETION: Final = "the last deletion takes up space until there is a later change"
RECENT_HISTORY: Final = "the history is not yet known to be older than --autopilot-min-history"
UNARCHIVED_HISTORY: Final = "the backups still need the history"
_REMEDIES: Final = {
    PAUSED: f"Run `{commands.RESUME_AUTOPILOT}`.",
    LIVE_DATA: f"Delete some with `{commands.DELETE_ANY_PREFIX}`, or {{raise_quota}}.",
    LAST_DELETION: "Write or delete any key, or {raise_quota}.",
    RECENT_HISTORY: "Wait, lower that setting, or {raise_quota}.",
    UNARCHIVED_HISTORY: f"Check them with `{commands.LIST_BACKUPS}`.",
}


class Decision(NamedTuple):
    """The next step. Without an ``action``, the autopilot waits for work ``in_progress``, is held
    back by an ``obstacle``, or has nothing to do."""

    action: AutopilotAction | None = None
    obstacle: str = ""
    in_progress: str = ""

    def describe(self) -> str:
        """Return a sentence without its period."""
        if self.action is not None:
            return f"The autopilot is {self.action.description}"
        if self.obstacle == PAUSED:
            return "The autopilot is paused"
        if self.obstacle:
            return f"The autopilot cannot act because {self.obstacle}"
        return f"The autopilot is {self.in_progress or 'on, and has nothing to do'}"


def is_enabled(cluster: ClusterState) -> bool:
    """Whether any member runs with ``--autopilot``."""
    return any(member.HasField("autopilot") for member in cluster.members)


def is_in_charge(cluster: ClusterState) -> bool:
    """Whether the autopilot frees space, or will once the cluster is healthy again."""
    members = [m for m in cluster.responsive_members if not m.secondhand or m.release == "etcd"]
    is_on = is_enabled(cluster) and all(member.HasField("autopilot") for member in members)
    return is_on and find_safety_obstacle(cluster) != PAUSED


def decide(cluster: ClusterState) -> Decision:
    """Return the autopilot's next step."""
    if obstacle := find_safety_obstacle(cluster):
        return Decision(obstacle=obstacle)
    leader = cluster.leader
    assert leader is not None
    for member in cluster.members:
        if member.autopilot.busy or member.compacted != leader.compacted:
            return Decision(in_progress=f"waiting for {member.name} to compact or defragment")
    space = _decide_on_space(cluster, leader)
    transfer = plan_leader_transfer(cluster)
    return space if space.action or not transfer else Decision(transfer)


def find_safety_obstacle(cluster: ClusterState) -> str:
    """Return why the autopilot must not do anything at all, or an empty string."""
    leader = cluster.leader
    if any(member.autopilot.paused for member in ([leader] if leader else cluster.members)):
        return PAUSED
    for member in cluster.members:
        if member.silence or (member.secondhand and member.release != "etcd"):
            return f"{member.name} is not responding"
        # Such a member does not say how full it is, or what its backups need.
        if not member.HasField("autopilot"):
            return f"{member.name} does not run Kvorum with --autopilot"
    if leader is None:
        return "there is no leader"
    for member in cluster.members:
        # In an earlier term, it would still accept a turn from the previous leader.
        if (member.term, member.leader) != (leader.term, leader.id):
            return f"{member.name} does not follow the leader"
        # A repair may need history from the other members.
        if member.integrity.damaged or member.integrity.blocked:
            return f"{member.name} has damaged records"
    if cluster.diverged_members or _get_alarmed_ids(leader, "CORRUPT"):
        return "the members' data differs"
    return ""


def _get_alarmed_ids(leader: pb.MemberReport, name: str) -> list[int]:
    return [alarm.member for alarm in leader.cluster_alarms if alarm.name == name]


# Space


def is_space_needed(cluster: ClusterState) -> bool:
    """Whether any member's database file has reached the high watermark."""
    return any(get_quota_usage(member) >= HIGH_WATERMARK for member in cluster.members)


def get_excess_bytes(cluster: ClusterState) -> int:
    """Return how many bytes a compaction should free, or 0 if none is needed."""
    fullest = max(cluster.members, key=_get_data_usage)
    if _get_data_usage(fullest) < HIGH_WATERMARK:
        return 0
    return get_data_bytes(fullest) - int(LOW_WATERMARK * fullest.quota)


def _get_data_usage(member: pb.MemberReport) -> float:
    return get_data_bytes(member) / member.quota if member.quota else 0.0


def get_compaction_limit(cluster: ClusterState) -> int:
    """Return the highest revision at which the autopilot may compact."""
    aged, archived = _get_aged_revision(cluster), _get_archived_revision(cluster)
    return aged if archived is None else min(aged, archived)


def _get_aged_revision(cluster: ClusterState) -> int:
    """Return the newest revision that is older than the longest minimum history, according to most
    members with that setting. So neither one wrong clock nor one restart matters."""
    reports = [member.autopilot for member in cluster.members]
    longest = max(report.min_history for report in reports)
    return int(median_low([r.aged_revision for r in reports if r.min_history == longest]))


def _get_archived_revision(cluster: ClusterState) -> int | None:
    """Return the revision after which backups need all history, or None if there are no backups."""
    backups = [member.backup for member in cluster.members if member.HasField("backup")]
    if not backups:
        return None
    # If no member is taking them, it is unknown where the next one has to continue.
    return min((backup.archived for backup in backups if backup.HasField("archived")), default=0)


def _decide_on_space(cluster: ClusterState, leader: pb.MemberReport) -> Decision:
    alarmed = _get_alarmed_ids(leader, "NOSPACE")
    if alarmed and has_quota_headroom(cluster):
        description = "clearing the NOSPACE alarm, because every member has free space again"
        return Decision(AutopilotAction(CLEAR_ALARM, alarmed[0], description))
    defragmentation = _decide_on_defragmentation(cluster, has_alarm=bool(alarmed))
    # More history comes of age all the time, and writes must not wait for all those compactions.
    is_compact_enough = max(map(_get_data_usage, cluster.members)) < QUOTA_WARNING_FRACTION
    if alarmed and is_compact_enough and defragmentation.action:
        return defragmentation
    compaction = _decide_on_compaction(cluster, leader, has_alarm=bool(alarmed))
    if compaction.action or compaction.in_progress:
        return compaction
    return defragmentation if any(defragmentation) else compaction


def _decide_on_compaction(
    cluster: ClusterState, leader: pb.MemberReport, *, has_alarm: bool
) -> Decision:
    if not get_excess_bytes(cluster):
        return Decision()
    history, limit = leader.autopilot.history, get_compaction_limit(cluster)
    if not history.complete or history.compacted != leader.compacted:
        return Decision(in_progress="measuring the history")
    fullest = max(cluster.members, key=_get_data_usage)

    def is_worthwhile(freed: int) -> bool:
        if has_alarm:  # history is only given up if that lets writes continue
            remaining = get_data_bytes(fullest) - freed
            return freed > 0 and remaining < QUOTA_WARNING_FRACTION * fullest.quota
        return freed >= MIN_COMPACTION_GAIN * fullest.quota

    if leader.compacted < history.revision <= limit and is_worthwhile(history.freed):
        description = (
            f"compacting {format_size(history.freed)} of history before revision"
            f" {history.revision:,}, because {fullest.name} uses"
            f" {format_percent(_get_data_usage(fullest))} of its quota"
        )
        return Decision(AutopilotAction(COMPACT, history.revision, description))
    if not is_worthwhile(history.total):
        is_deletion = is_worthwhile(history.total + history.tombstones)
        return Decision(obstacle=LAST_DELETION if is_deletion else LIVE_DATA)
    is_unarchived = limit < _get_aged_revision(cluster)
    return Decision(obstacle=UNARCHIVED_HISTORY if is_unarchived else RECENT_HISTORY)


def _decide_on_defragmentation(cluster: ClusterState, *, has_alarm: bool) -> Decision:
    obstacle = ""
    for member in sorted(cluster.members, key=get_quota_usage, reverse=True):
        if not _needs_defragmentation(member, has_alarm=has_alarm):
            continue
        if member.autopilot.defragment_failed:
            obstacle = f"the last defragmentation of {member.name} has failed"
        # The copy grows while clients write, so allow for the size of the whole file.
        elif member.disk_free < member.db_size + DISK_RESERVE_BYTES:
            obstacle = f"{member.name}'s disk has no space for a copy of the database"
        else:
            description = (
                f"defragmenting {member.name}, because its database is at"
                f" {format_percent(get_quota_usage(member))} of the quota and"
                f" {format_size(member.db_size - get_data_bytes(member))} of it is unused"
            )
            return Decision(AutopilotAction(DEFRAGMENT, member.id, description))
    return Decision(obstacle=obstacle)


def _needs_defragmentation(member: pb.MemberReport, *, has_alarm: bool) -> bool:
    before, after = get_quota_usage(member), _get_data_usage(member)
    if member.autopilot.defragmented:
        return False
    if has_alarm:
        return after < QUOTA_WARNING_FRACTION <= before
    return before >= HIGH_WATERMARK and before - after >= MIN_DEFRAGMENT_GAIN


# Leadership


def plan_leader_transfer(cluster: ClusterState) -> AutopilotAction | None:
    """Return a transfer to the voter with the fastest disk, if the leader's is much slower."""
    leader = cluster.leader
    if leader is None or leader.autopilot.sync_low < MIN_SLOW_SYNC_SECONDS:
        return None
    # If the load makes every leader look slow, leadership would otherwise keep moving.
    if any(member.autopilot.transferred for member in cluster.members):
        return None
    limit = min(leader.autopilot.sync_low / SLOW_LEADER_FACTOR, SLOW_FSYNC_SECONDS)
    candidates = [
        voter for voter in cluster.healthy_voters if 0 < voter.autopilot.sync_high < limit
    ]
    if not candidates:
        return None
    target = min(candidates, key=lambda voter: voter.autopilot.sync_high)
    description = (
        f"moving leadership to {target.name}, because log syncs take"
        f" {format_duration(leader.autopilot.sync_low)} on {leader.name} and"
        f" {format_duration(target.autopilot.sync_high)} on {target.name}"
    )
    return AutopilotAction(MOVE_LEADER, target.id, description)


# Advice


def describe_status(cluster: ClusterState) -> str:
    """Return what the autopilot is doing and what the operator can do, or "" if it is off."""
    if not is_enabled(cluster):
        return ""
    decision = decide(cluster)
    return f"{decision.describe()}. {describe_remedy(cluster, decision.obstacle)}".rstrip()


def describe_remedy(cluster: ClusterState, obstacle: str) -> str:
    return _REMEDIES.get(obstacle, "").format(raise_quota=suggest_larger_quota(cluster)[1])


def check_autopilot_blocked(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the autopilot is paused, or cannot free space that is needed."""
    obstacle = decide(cluster).obstacle if is_enabled(cluster) else ""
    if obstacle == PAUSED and not is_space_needed(cluster):
        yield pb.Finding(
            severity=pb.LATER,
            fault="The autopilot is paused.",
            figures="It will not free space until you resume it.",
            command=commands.RESUME_AUTOPILOT,
        )
    elif obstacle and is_space_needed(cluster):
        yield pb.Finding(
            severity=pb.WARNING,
            fault="Space is not being freed automatically.",
            figures=describe_status(cluster),
            link="#/space",
        )


def check_slow_leader(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that a follower would be a much faster leader."""
    if cluster.leader and (transfer := plan_leader_transfer(cluster)):
        yield pb.Finding(
            severity=pb.WARNING,
            fault="The leader's disk slows down all writes.",
            figures=describe_status(cluster),
            command=commands.move_leader(transfer.target),
            on=cluster.leader.name,
            link="#/members",
        )
