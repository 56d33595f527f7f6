"""Space in the database and on disks, and data that differs between members."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import advice
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import age, part, percent, size

NEARLY_FULL: Final = 0.8
"""Share of the quota that is used."""
ALMOST_FULL: Final = 0.95
WORTHWHILE: Final = 0.2
"""Minimum share of free pages in the database at which defragmentation is worthwhile."""
LITTLE: Final = 0.02
"""A compaction is not worthwhile if the history is less than this share of the database."""
LOW_DISK: Final = (0.1, 20 << 30)
"""A disk is low on space if less than this share of it and fewer than this many bytes are free."""
LOWEST_DISK: Final = (0.05, 1 << 30)
"""The same, but urgent, because a member stops when its disk is full. A log segment takes 64 MB,
and defragmentation needs as much space as the database."""
MOST: Final = 0.25
"""A prefix is named if it causes at least this share of the growth."""
WEEK: Final = 7 * 86400
DAY: Final = 86400
_REFUSED: Final = "Reads and writes are refused until the CORRUPT alarm is cleared."
_AGAIN: Final = "then run `kvorumctl doctor` again."


def fill(member: pb.MemberReport) -> float:
    """Return the share of the quota that is used, or 0 if there is no quota."""
    return member.db_size / member.quota if member.quota else 0.0


def has_room(scene: Scene) -> bool:
    """Whether enough space is free to clear a NOSPACE alarm. With less, it would soon be raised
    again."""
    return all(fill(member) < NEARLY_FULL for member in scene.answering)


def full(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the NOSPACE alarm is active."""
    alarmed = scene.alarmed("NOSPACE")
    if not alarmed:
        return
    worst = max(scene.answering or alarmed, key=fill)
    still = not has_room(scene)
    used = f"It uses {size(worst.db_size)} of its {size(worst.quota)} quota."
    command, step = make_room(scene, worst)
    if not still:
        command, step = "kvorumctl alarm disarm", "The NOSPACE alarm is still active."
    # That alarm refuses compactions, and `alarm disarm` would clear it, too.
    if corrupt_ids(scene):
        command, step = "", "Resolve the CORRUPT alarm first."
    yield pb.Finding(
        severity=pb.FAILING,
        fault="Writes are refused: the database is full."
        if still
        else "Writes are refused, although the database has free space again.",
        figures=f"{used} {step}",
        command=command,
        link="#/space",
        member=alarmed[0].name,
        column="db_size",
    )


def make_room(scene: Scene, member: pb.MemberReport) -> tuple[str, str]:
    """Return the next command to run to free space in the database, and a sentence about it. If
    only the operator can decide what to delete, there is no command."""
    free = member.db_size - member.db_size_in_use
    defrag = "kvorumctl defrag --cluster", f"Release {size(free)} of unused space, {_AGAIN}"
    if free >= WORTHWHILE * member.db_size:
        return defrag
    if revision := _compaction(scene, member):
        # Without the flag, the command returns before the space is free.
        return (
            f"kvorumctl compaction {revision} --physical",
            f"Delete the history before revision {revision}, {_AGAIN} All current values are kept,"
            " but that history is lost for good.",
        )
    if free and member.db_size_in_use < NEARLY_FULL * member.quota <= member.db_size:
        return defrag
    prefixes = scene.space.prefixes if scene.space is not None else ()
    most = max(prefixes, key=lambda one: one.live, default=pb.PrefixSize())
    name = most.prefix.decode("utf-8", "replace")
    where = f" ({size(most.live)} is under {name})" if name and most.live else ""
    return "", (
        f"Current keys take up this space{where}. Delete some with `kvorumctl del --prefix`, or"
        " raise quota-backend-bytes on each member and restart them one at a time."
    )


def _compaction(scene: Scene, member: pb.MemberReport) -> int:
    """Return the revision up to which to compact, or 0 if that would free next to nothing."""
    done = max((one.compacted for one in scene.answering), default=0)
    space = scene.space or pb.SpaceResponse()
    # Keep as much history as possible: choose the longest retention that frees enough space.
    for retention in sorted(space.retentions, key=lambda one: -one.seconds):
        if retention.freed >= WORTHWHILE * member.db_size and retention.revision > done:
            return retention.revision
    # While clients write, there is always some history. Once writes are refused, all of it counts.
    is_little = space.HasField("counted") and space.history < LITTLE * member.db_size
    if scene.revision <= done or (is_little and not scene.alarmed("NOSPACE")):
        return 0
    return scene.revision


def nearly_full(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the database is close to its quota, or soon will be."""
    # While the alarm is active, the rule `full` says what to do.
    if scene.alarmed("NOSPACE") or not scene.answering:
        return
    worst = max(scene.answering, key=fill)
    left = scene.space.full_in if scene.space and scene.space.HasField("full_in") else None
    soon = left is not None and left < WEEK
    if fill(worst) < NEARLY_FULL and not soon:
        return
    urgent = fill(worst) >= ALMOST_FULL or (left is not None and left < DAY)
    grows, prefix = growth(scene)
    used = f"It uses {percent(fill(worst))} of its {size(worst.quota)} quota."
    command, step = make_room(scene, worst)
    yield pb.Finding(
        severity=pb.FAILING if urgent else pb.WARNING,
        fault="The database is nearly full."
        if left is None
        else f"The database will be full in {age(left)}.",
        figures=" ".join(filter(None, (used, grows, step))),
        command=command,
        link="#/space",
        member=worst.name,
        column="db_size",
        prefix=prefix,
    )


def growth(scene: Scene) -> tuple[str, bytes]:
    """Describe how fast the database grows, and return the prefix that causes most of it."""
    space = scene.space
    if space is None or space.growth <= 0:
        return "", b""
    text = f"It grows by {size(space.growth)} per day"
    # The empty prefix stands for all keys, so it explains nothing.
    most = max(
        (one for one in space.prefixes if one.prefix), key=lambda one: one.growth, default=None
    )
    if most is None or most.growth < MOST * space.growth:
        return f"{text}.", b""
    name = most.prefix.decode("utf-8", "replace")
    share = part(min(1.0, most.growth / space.growth))
    return f"{text}, {share} of it under {name}.", most.prefix


def growing(scene: Scene) -> Iterator[pb.Finding]:
    """Report when the database will be full, if that is not soon."""
    space = scene.space
    if space is None or not space.HasField("full_in") or space.full_in < WEEK:
        return
    grows, prefix = growth(scene)
    yield pb.Finding(
        severity=pb.LATER,
        fault="The database is filling up.",
        figures=grows,
        prefix=prefix,
        since=scene.now + round(space.full_in * 1000),
        link="#/space",
    )


def low_disk(scene: Scene) -> Iterator[pb.Finding]:
    """Report members whose disks are low on space."""
    for member in scene.answering:
        if not member.disk_size or not _below(member, LOW_DISK):
            continue
        yield pb.Finding(
            severity=pb.FAILING if _below(member, LOWEST_DISK) else pb.WARNING,
            fault=f"{member.name}'s disk is nearly full.",
            figures=f"{size(member.disk_free)} of {size(member.disk_size)} is free. If the disk"
            " fills up, the member stops. Delete other files on it, or enlarge it.",
            command=advice.largest_files(member),
            on=member.name,
            link=f"#/members/{member.name}",
            member=member.name,
            column="disk_free",
        )


def first_full_disk(scene: Scene) -> tuple[float, pb.MemberReport] | None:
    """Return the seconds until the growing database fills a disk, and that disk's member. Return
    None if it does not grow, or reaches its quota first."""
    if scene.space is None or scene.space.growth <= 0:
        return None
    tight = [
        member
        for member in scene.answering
        if member.disk_size and member.db_size + member.disk_free < (member.quota or inf)
    ]
    if not tight:
        return None
    # New data goes to free pages before the file grows.
    room = [(one.disk_free + one.db_size - one.db_size_in_use, one) for one in tight]
    free, member = min(room, key=lambda found: found[0])
    return free / scene.space.growth * DAY, member


def disk_filling(scene: Scene) -> Iterator[pb.Finding]:
    """Report the disk that the database will fill within a week, before it reaches its quota."""
    left, member = first_full_disk(scene) or (WEEK, None)
    if member is not None and left < WEEK:
        grows, prefix = growth(scene)
        yield pb.Finding(
            severity=pb.FAILING if left < DAY else pb.WARNING,
            fault=f"The database will fill {member.name}'s disk in {age(left)}.",
            figures=f"{grows} Only {size(member.disk_free)} is free there. Free some space, or"
            " enlarge the disk.",
            link="#/space",
            member=member.name,
            column="disk_free",
            prefix=prefix,
        )


def _below(member: pb.MemberReport, bounds: tuple[float, int]) -> bool:
    share, least = bounds
    return member.disk_free < share * member.disk_size and member.disk_free < least


def corrupt_ids(scene: Scene) -> set[int]:
    """Return the IDs in all CORRUPT alarms. They may belong to removed members, or be 0."""
    named = {member.id for member in scene.alarmed("CORRUPT")}
    return named | {alarm.member for alarm in scene.stray_alarms if alarm.name == "CORRUPT"}


def corrupt(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the CORRUPT alarm is active, because the members' data differs."""
    ids = corrupt_ids(scene)
    accused = [member for member in scene.members if member.id in ids]
    for member in accused:
        finding = pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name}'s data differs from the other members' data.",
            member=member.name,
            column="alarms",
        )
        down = [one for one in scene.voters if one.silence and one.id not in ids]
        if len(scene.voters) == 1 and not member.learner:
            step = "No other member has a copy of the data, so restore the cluster from a backup."
        elif down and len(scene.voters) - len(down) - 1 <= (len(scene.voters) - 1) // 2:
            step = (
                f"{member.name} cannot be removed while {down[0].name} is down, so start it first."
            )
            finding.command, finding.on = advice.remedy(down[0]), advice.machine(down[0])
        else:
            step = (
                f"This command removes {member.name}, clears the alarm, and shows how it rejoins."
            )
            finding.command = advice.replace(member)
        finding.figures = f"{_REFUSED} {step}"
        yield finding
    if accused or not ids:
        return
    if 0 in ids:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The members' data differs, and no majority has the same data.",
            figures=f"{_REFUSED} Compare their hashes, and decide which member to trust. Then run"
            " `kvorumctl member replace NAME` for each member with a different hash.",
            command="kvorumctl endpoint hashkv --cluster",
        )
    else:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The CORRUPT alarm is still active for a member that was removed.",
            figures=_REFUSED,
            command="kvorumctl alarm disarm",
        )
