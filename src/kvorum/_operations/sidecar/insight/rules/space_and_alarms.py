"""Rules for database and disk space, and for the NOSPACE and CORRUPT alarms."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

from kvorum._operations.sidecar.insight.rules import autopilot, commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_age,
    format_as_sentence,
    format_fraction,
    format_percent,
    format_prefix,
    format_size,
    join_names,
)
from kvorum._operations.sidecar.insight.rules.quota import (
    MIN_HISTORY_FRACTION,
    QUOTA_CRITICAL_FRACTION,
    QUOTA_WARNING_FRACTION,
    get_data_bytes,
    get_quota_usage,
    has_quota_headroom,
    suggest_larger_quota,
)
from kvorum._operations.sidecar.insight.rules.report_sanitizer import is_safe_name
from kvorum._wire.pb import insightpb as pb

MIN_RECLAIMABLE_FRACTION: Final = 0.2
"""Minimum share of free pages in the database at which defragmentation is worthwhile."""
LOW_DISK_THRESHOLDS: Final = (0.1, 20 << 30)
"""A disk is low on space if less than this share of it and fewer than this many bytes are free."""
CRITICAL_DISK_THRESHOLDS: Final = (0.05, 1 << 30)
"""The same, but urgent, because a member stops when its disk is full. A log segment takes 64 MB,
and defragmentation needs as much space as the database."""
MIN_GROWTH_FRACTION: Final = 0.25
"""A prefix is named if it causes at least this share of the growth."""
MIN_NAMED_FRACTION: Final = 0.1
"""A prefix or a user is named if it has at least this share of a full database."""
SECONDS_PER_WEEK: Final = 7 * 86400
SECONDS_PER_DAY: Final = 86400
_CORRUPT_ALARM_TEXT: Final = "Reads and writes are refused until the CORRUPT alarm is cleared."
_RERUN_DOCTOR_TEXT: Final = f"then run `{commands.DOCTOR}` again."


def check_nospace_alarm(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the NOSPACE alarm is active."""
    alarmed = cluster.get_members_with_alarm("NOSPACE")
    if not alarmed:
        return
    fullest = max(cluster.responsive_members or alarmed, key=get_quota_usage)
    is_still_full = not has_quota_headroom(cluster)
    used = f"It uses {format_size(fullest.db_size)} of its {format_size(fullest.quota)} quota."
    command, step = suggest_space_reclaim_step(cluster, fullest)
    if not is_still_full:
        command, step = commands.DISARM_ALARMS, "The NOSPACE alarm is still active."
    # That alarm refuses compactions, and `alarm disarm` would clear it, too.
    if get_corrupt_alarm_member_ids(cluster):
        command, step = "", "Resolve the CORRUPT alarm first."
    yield pb.Finding(
        severity=pb.FAILING,
        fault="Writes are refused: the database is full."
        if is_still_full
        else "Writes are refused, although the database has free space again.",
        figures=" ".join(filter(None, (used, describe_contents(cluster), step))),
        command=command,
        link="#/space",
        members=_list_nearly_full_members(cluster) or [member.name for member in alarmed],
        column="db_size",
    )


def _list_nearly_full_members(cluster: ClusterState) -> list[str]:
    """Return the members that need space. An alarm names only the one that noticed it first."""
    return [
        member.name
        for member in cluster.responsive_members
        if get_quota_usage(member) >= QUOTA_WARNING_FRACTION
    ]


def suggest_space_reclaim_step(cluster: ClusterState, member: pb.MemberReport) -> tuple[str, str]:
    """Return the next command to run to free space in the database, and a sentence about it. If
    only the operator can decide what to delete, there is no command."""
    if autopilot.is_in_charge(cluster):
        return _suggest_step_with_autopilot(cluster)
    free = member.db_size - get_data_bytes(member)
    defrag = (
        commands.DEFRAGMENT,
        f"Release {format_size(free)} of unused space, {_RERUN_DOCTOR_TEXT}",
    )
    if free >= MIN_RECLAIMABLE_FRACTION * member.db_size:
        return defrag
    if _is_counting_history(cluster, member):
        return "", f"Wait until the keys and their history have been counted, {_RERUN_DOCTOR_TEXT}"
    is_settling = _is_compaction_settling(cluster, member)
    if not is_settling and (revision := _choose_compaction_revision(cluster, member)):
        return (
            commands.compact(revision),
            f"Delete the history before revision {revision}, {_RERUN_DOCTOR_TEXT} All current"
            " values are kept, but that history is lost for good.",
        )
    if free and get_data_bytes(member) < QUOTA_WARNING_FRACTION * member.quota <= member.db_size:
        return defrag
    if is_settling:
        return "", f"Wait until the last compaction has taken effect, {_RERUN_DOCTOR_TEXT}"
    space = cluster.space or pb.SpaceResponse()
    # The only history that survives a compaction at the current revision is its deletions.
    if member.compacted >= cluster.revision and space.history > space.live:
        remedy = autopilot.describe_remedy(cluster, autopilot.LAST_DELETION)
        return suggest_larger_quota(cluster)[0], f"{autopilot.LAST_DELETION.capitalize()}. {remedy}"
    remedy = autopilot.describe_remedy(cluster, autopilot.LIVE_DATA)
    return suggest_larger_quota(cluster)[0], f"Current keys take up this space. {remedy}"


def describe_contents(cluster: ClusterState) -> str:
    """Name the prefixes and the users that have filled the database, as far as they are known."""
    space = cluster.space or pb.SpaceResponse()
    min_size = MIN_NAMED_FRACTION * (space.live + space.history + space.free)
    sizes = {row.prefix.decode("utf-8", "replace"): row.live + row.history for row in space.largest}
    prefixes = [
        f"{format_size(size)} is under {name}"
        for name, size in sorted(sizes.items(), key=lambda item: -item[1])
        if name and size >= min_size and is_safe_name(name)
    ]
    users = [
        f"the user {row.user} wrote about {format_size(row.size)}"
        for row in space.users
        if row.size >= min_size and is_safe_name(row.user)
    ]
    sentences = [format_as_sentence(join_names(parts)) for parts in (prefixes, users) if parts]
    if sentences and space.estimated:
        sentences.append("This may change when the keys are counted again.")
    return " ".join(sentences)


def _suggest_step_with_autopilot(cluster: ClusterState) -> tuple[str, str]:
    """Never compete with the autopilot. If it cannot act at all, or writes are refused and it has
    to keep the history, the operator can take over."""
    decision = autopilot.decide(cluster)
    if not any(decision):
        return "", "The autopilot compacts history when necessary, but never deletes current keys."
    is_held_back = decision.obstacle not in ("", autopilot.LIVE_DATA, autopilot.LAST_DELETION)
    has_alarm = bool(cluster.get_members_with_alarm("NOSPACE"))
    if (is_held_back and has_alarm) or autopilot.find_safety_obstacle(cluster):
        return commands.PAUSE_AUTOPILOT, (
            f"{decision.describe()}. To free space yourself, pause it, {_RERUN_DOCTOR_TEXT}"
        )
    needs_quota = decision.obstacle in (autopilot.LIVE_DATA, autopilot.LAST_DELETION)
    command = suggest_larger_quota(cluster)[0] if needs_quota else ""
    return command, autopilot.describe_status(cluster)


def is_growth_handled_by_autopilot(cluster: ClusterState) -> bool:
    """Whether the database is mostly history, which the autopilot will compact in time."""
    space = cluster.space or pb.SpaceResponse()
    return space.history > space.live and not autopilot.decide(cluster).obstacle


def _choose_compaction_revision(cluster: ClusterState, member: pb.MemberReport) -> int:
    """Return the revision up to which to compact, or 0 if that would free next to nothing."""
    compacted = max((report.compacted for report in cluster.responsive_members), default=0)
    space = cluster.space or pb.SpaceResponse()
    if cluster.revision <= compacted:
        return 0
    # Keep as much history as possible: choose the longest retention that frees enough space.
    for retention in sorted(space.retentions, key=lambda retention: -retention.seconds):
        if (
            retention.freed >= MIN_RECLAIMABLE_FRACTION * member.db_size
            and retention.revision > compacted
        ):
            return retention.revision
    is_worthwhile = not space.HasField("counted") or _is_compaction_worthwhile(cluster, member)
    return cluster.revision if is_worthwhile else 0


def _is_compaction_worthwhile(cluster: ClusterState, member: pb.MemberReport) -> bool:
    """Whether deleting all history helps. Once writes are refused, it must let them continue."""
    space = cluster.space or pb.SpaceResponse()
    if space.history < MIN_HISTORY_FRACTION * member.db_size:
        return False
    # A share, because the overhead of the pages shrinks with their contents.
    remaining = get_data_bytes(member) * space.live / max(1, space.live + space.history)
    is_enough = remaining < QUOTA_WARNING_FRACTION * member.quota
    return is_enough or not cluster.get_members_with_alarm("NOSPACE")


def _is_counting_history(cluster: ClusterState, member: pb.MemberReport) -> bool:
    """Whether the size of the history is unknown, but will be known soon."""
    has_sidecar = member.HasField("integrity")
    return has_sidecar and not (cluster.space and cluster.space.HasField("counted"))


def _is_compaction_settling(cluster: ClusterState, member: pb.MemberReport) -> bool:
    """Whether the figures are from before the last compaction, and will soon be up to date. While
    clients keep writing and compacting, they may never be."""
    if cluster.space is None or not cluster.space.HasField("compacted"):
        return False
    is_idle = member.compacted >= cluster.revision or cluster.get_members_with_alarm("NOSPACE")
    return bool(is_idle) and cluster.space.compacted < member.compacted


def check_database_nearly_full(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the database is close to its quota, or soon will be."""
    # While the alarm is active, `check_nospace_alarm` provides the advice.
    if cluster.get_members_with_alarm("NOSPACE") or not cluster.responsive_members:
        return
    fullest = max(cluster.responsive_members, key=get_quota_usage)
    remaining = (
        cluster.space.full_in if cluster.space and cluster.space.HasField("full_in") else None
    )
    soon = remaining is not None and remaining < SECONDS_PER_WEEK
    soon = soon and not is_growth_handled_by_autopilot(cluster)
    if get_quota_usage(fullest) < QUOTA_WARNING_FRACTION and not soon:
        return
    urgent = get_quota_usage(fullest) >= QUOTA_CRITICAL_FRACTION or (
        remaining is not None and remaining < SECONDS_PER_DAY
    )
    growth_text, prefix = describe_database_growth(cluster)
    used = (
        f"It uses {format_percent(get_quota_usage(fullest))} of its {format_size(fullest.quota)}"
        " quota."
    )
    command, step = suggest_space_reclaim_step(cluster, fullest)
    yield pb.Finding(
        severity=pb.FAILING if urgent else pb.WARNING,
        fault=_describe_fullness(fullest, remaining),
        figures=" ".join(filter(None, (used, growth_text, describe_contents(cluster), step))),
        command=command,
        link="#/space",
        # Every member stores the same keys, so a forecast applies to all of them.
        members=_list_nearly_full_members(cluster)
        or [member.name for member in cluster.responsive_members],
        column="db_size",
        prefix=prefix,
    )


def _describe_fullness(member: pb.MemberReport, remaining_seconds: float | None) -> str:
    if get_quota_usage(member) >= 1:
        return "The database is full."
    if remaining_seconds is None:
        return "The database is nearly full."
    return f"The database will be full in {format_age(remaining_seconds)}."


def describe_database_growth(cluster: ClusterState) -> tuple[str, bytes]:
    """Describe how fast the database grows, and return the prefix that causes most of it."""
    space = cluster.space
    if space is None or space.growth <= 0:
        return "", b""
    text = f"It grows by {format_size(space.growth)} per day"
    # The empty prefix stands for all keys, so it explains nothing.
    largest = max(
        (row for row in space.prefixes if row.prefix), key=lambda row: row.growth, default=None
    )
    if largest is None or largest.growth < MIN_GROWTH_FRACTION * space.growth:
        return f"{text}.", b""
    name = format_prefix(largest.prefix)
    share = format_fraction(min(1.0, largest.growth / space.growth))
    return f"{text}, {share} of it under {name}.", largest.prefix


def forecast_database_full(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report when the database will be full, if that is not soon."""
    space = cluster.space
    if space is None or not space.HasField("full_in") or space.full_in < SECONDS_PER_WEEK:
        return
    growth_text, prefix = describe_database_growth(cluster)
    yield pb.Finding(
        severity=pb.LATER,
        fault="The database is filling up.",
        figures=growth_text,
        prefix=prefix,
        since=cluster.now + round(space.full_in * 1000),
        link="#/space",
    )


def check_low_disk_space(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members whose disks are low on space."""
    for member in cluster.responsive_members:
        for disk, path, free, size, column in (
            ("disk", member.data_dir, member.disk_free, member.disk_size, "disk_free"),
            ("log disk", member.wal_dir, member.wal_disk_free, member.wal_disk_size, ""),
        ):
            if not size or not _is_free_space_below(free, size, LOW_DISK_THRESHOLDS):
                continue
            is_critical = _is_free_space_below(free, size, CRITICAL_DISK_THRESHOLDS)
            yield pb.Finding(
                severity=pb.FAILING if is_critical else pb.WARNING,
                fault=f"{member.name}'s {disk} is nearly full.",
                figures=f"{format_size(free)} of {format_size(size)} is free. If the disk fills up,"
                " the member stops. Delete other files on it, or enlarge it.",
                command=commands.show_disk_usage(path),
                on=member.name,
                link=f"#/members/{member.name}",
                member=member.name,
                column=column,
            )


def predict_first_full_disk(cluster: ClusterState) -> tuple[float, pb.MemberReport] | None:
    """Return the seconds until the growing database fills a disk, and that disk's member. Return
    None if it does not grow, or reaches its quota first."""
    if cluster.space is None or cluster.space.growth <= 0:
        return None
    disk_limited = [
        member
        for member in cluster.responsive_members
        if member.disk_size and member.db_size + member.disk_free < (member.quota or inf)
    ]
    if not disk_limited:
        return None
    # New data goes to free pages before the file grows.
    free_space = [
        (report.disk_free + report.db_size - report.db_size_in_use, report)
        for report in disk_limited
    ]
    free, member = min(free_space, key=lambda pair: pair[0])
    return free / cluster.space.growth * SECONDS_PER_DAY, member


def check_disk_filling(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report the disk that the database will fill within a week, before it reaches its quota."""
    remaining, member = predict_first_full_disk(cluster) or (SECONDS_PER_WEEK, None)
    if member is not None and remaining < SECONDS_PER_WEEK:
        growth_text, prefix = describe_database_growth(cluster)
        yield pb.Finding(
            severity=pb.FAILING if remaining < SECONDS_PER_DAY else pb.WARNING,
            fault=f"The database will fill {member.name}'s disk in {format_age(remaining)}.",
            figures=f"{growth_text} Only {format_size(member.disk_free)} is free there. Free some"
            " space, or enlarge the disk.",
            link="#/space",
            member=member.name,
            column="disk_free",
            prefix=prefix,
        )


def _is_free_space_below(free: int, size: int, thresholds: tuple[float, int]) -> bool:
    min_fraction, min_bytes = thresholds
    return free < min_fraction * size and free < min_bytes


def get_corrupt_alarm_member_ids(cluster: ClusterState) -> set[int]:
    """Return the IDs in all CORRUPT alarms. They may belong to removed members, or be 0."""
    member_ids = {member.id for member in cluster.get_members_with_alarm("CORRUPT")}
    return member_ids | {
        alarm.member for alarm in cluster.orphaned_alarms if alarm.name == "CORRUPT"
    }


def check_corrupt_alarm(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the CORRUPT alarm is active, because the members' data differs."""
    ids = get_corrupt_alarm_member_ids(cluster)
    alarmed = [member for member in cluster.members if member.id in ids]
    for member in alarmed:
        finding = pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name}'s data differs from the other members' data.",
            member=member.name,
            column="alarms",
        )
        down = [voter for voter in cluster.voters if voter.silence and voter.id not in ids]
        if len(cluster.voters) == 1 and not member.learner:
            step = "No other member has a copy of the data, so restore the cluster from a backup."
        elif down and len(cluster.voters) - len(down) - 1 <= (len(cluster.voters) - 1) // 2:
            step = (
                f"{member.name} cannot be removed while {down[0].name} is down, so start it first."
            )
        else:
            step = (
                f"This command removes {member.name}, clears the alarm, and shows how it rejoins."
            )
            finding.command = commands.replace_member(member)
        finding.figures = f"{_CORRUPT_ALARM_TEXT} {step}"
        yield finding
    if alarmed or not ids:
        return
    if 0 in ids:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The members' data differs, and no majority has the same data.",
            figures=f"{_CORRUPT_ALARM_TEXT} Compare their hashes, and decide which member to trust."
            f" Then run `{commands.REPLACE_ANY_MEMBER}` for each member with a different hash.",
            command=commands.COMPARE_HASHES,
        )
    else:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The CORRUPT alarm is still active for a member that was removed.",
            figures=_CORRUPT_ALARM_TEXT,
            command=commands.DISARM_ALARMS,
        )
