"""Members that stand out from the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import advice
from kvorum.sidecar.insight.rules.limits import SLOW_SYNC
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import listed, middle, percent, seconds

ODD: Final = 4
"""A member stands out if its value is at least this many times the others' value."""
SLOW_CALL: Final = 1.0
"""Seconds. Users notice such a delay, and clients start to retry."""
CLOCK: Final = 1.0
"""Maximum difference between clocks, in seconds, as in etcd."""
BUSY: Final = 0.95
"""Share of one CPU core at which a member counts as busy. Its event loop cannot use more than
one."""
_NAMED: Final = 2
"""Maximum number of other members that are listed by name."""


_NORMAL: Final = "; less than 20\xa0ms is normal"


def slow_disk(scene: Scene) -> Iterator[pb.Finding]:
    """Report disks on which log syncs are slow: those of single members, or all of them."""
    known = [member for member in scene.answering if member.HasField("sync_p99")]
    slow = [member for member in known if member.sync_p99 >= SLOW_SYNC]
    quick = [member for member in known if member.sync_p99 < SLOW_SYNC]
    if len(slow) > 1 and len(slow) == len(scene.answering):
        worst = max(slow, key=lambda member: member.sync_p99)
        finding = _slow(scene, worst, "All disks are slow.", _NORMAL)
        finding.link, finding.member = "#/members", ""
        yield finding
        return
    usual = middle([member.sync_p99 for member in quick]) if quick else 0.0
    for member in slow:
        # If the other disks are nearly as slow, replacing the machine would hardly help.
        if member.sync_p99 >= ODD * usual:
            than = f", compared to {seconds(usual)} on {_names(quick)}" if quick else _NORMAL
            finding = _slow(scene, member, f"{member.name}'s disk is slow.", than)
            finding.command, finding.on = advice.replace(member), advice.inviter(scene.members)
            yield finding


def damaged_disk(scene: Scene) -> Iterator[pb.Finding]:
    """Report disks that have changed or lost records. The records were replaced, but a disk that
    has done this once will do it again."""
    for member in scene.answering:
        if member.repaired:
            records = "record was" if member.repaired == 1 else "records were"
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s disk damages data.",
                figures=f"{member.repaired:,} {records} repaired with the other members' copies.",
                member=member.name,
                command=advice.replace(member),
                on=advice.inviter(scene.members),
            )


def _slow(scene: Scene, member: pb.MemberReport, fault: str, usual: str) -> pb.Finding:
    minutes = slow_minutes(member.sync_history)
    return pb.Finding(
        # If only some syncs are slow, most requests are still fast.
        severity=pb.FAILING if member.sync_p50 >= SLOW_SYNC else pb.WARNING,
        fault=fault,
        figures=f"Log sync p99 is {seconds(member.sync_p99)}{usual}.",
        since=scene.now - 60_000 * minutes if minutes else None,
        member=member.name,
        column="sync_p99",
    )


def slow_minutes(history: Sequence[float]) -> int:
    """Return for how many minutes a disk has been slow, not counting the current minute."""
    minutes = 0
    for value in reversed(history[:-1]):
        if value < SLOW_SYNC:
            break
        minutes += 1
    return minutes


def _names(others: Sequence[pb.MemberReport]) -> str:
    return listed(one.name for one in others) if len(others) <= _NAMED else "the others"


def slow_calls(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that are slow to respond to clients."""
    for member in scene.answering:
        if member.call_p99 < SLOW_CALL:
            continue
        others = [one for one in scene.others(member) if one.HasField("call_p99")]
        usual = middle([one.call_p99 for one in others]) if others else 0.0
        than = f", compared to {seconds(usual)} on {_names(others)}" if others else ""
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"Requests to {member.name} are slow.",
            figures=f"Their p99 latency is {seconds(member.call_p99)}{than}. Resolve any other"
            " problems first. If there are none, run `kvorumctl top` to find the clients that cause"
            f" the load, and check whether other programs keep {member.name}'s machine busy.",
            link="#/traffic",
            member=member.name,
            column="call_p99",
        )


def behind(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that do not keep up with the others."""
    for member in scene.answering:
        if scene.lags(member):
            slow = member.sync_p99 >= SLOW_SYNC
            why = "Its disk is slow." if slow else "It will catch up if it is fast enough."
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} is {member.behind:,} log entries behind.",
                figures=why,
                link=f"#/members/{member.name}",
                member=member.name,
                column="behind",
            )


def clock(scene: Scene) -> Iterator[pb.Finding]:
    """Report clocks that differ from the others. A wrong clock can cause valid tokens and
    certificates to be rejected, and makes logs misleading."""
    known = [member for member in scene.answering if member.HasField("clock_offset")]
    # Offsets are relative to the clock of the member that was asked, which may itself be wrong.
    usual = middle([member.clock_offset for member in known]) if known else 0.0
    for member in known:
        differs = member.clock_offset - usual
        if abs(differs) >= CLOCK:
            way = "ahead of" if differs > 0 else "behind"
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s clock is wrong.",
                figures=f"It is {seconds(abs(differs))} {way} the other members' clocks.",
                command="timedatectl set-ntp true",
                on=member.name,
                member=member.name,
                column="clock_offset",
            )


def busy(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that use a whole CPU core."""
    for member in scene.answering:
        if member.cpu >= BUSY:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} is at its CPU limit.",
                figures=f"It is using {percent(member.cpu)} of one core to serve"
                f" {member.calls:,.0f} requests per second.",
                link="#/traffic",
                member=member.name,
                column="cpu",
            )


def version(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that run a different release than the others."""
    runs = {member.name: _release(member) for member in scene.answering if member.release}
    if len(set(runs.values())) < 2:
        return
    counts = Counter(runs.values())
    # If two releases are equally frequent, an upgrade to the newer one is probably under way.
    usual = max(counts, key=lambda release: (counts[release], release))
    those = [name for name, release in runs.items() if release == usual]
    for name, release in runs.items():
        if release != usual:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{name} runs a different release.",
                figures=f"It runs {release}, but {listed(those)}"
                f" {'runs' if len(those) == 1 else 'run'} {usual}.",
                link=f"#/members/{name}",
                member=name,
                column="version",
            )


def _release(member: pb.MemberReport) -> str:
    """Return a release such as ``kvorum 0.9.2``. For etcd, ``release`` has no version number."""
    return f"etcd {member.version}" if member.release == "etcd" else member.release
