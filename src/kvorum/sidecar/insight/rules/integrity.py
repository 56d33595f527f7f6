"""Members whose data is damaged, or differs from that of the others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import advice
from kvorum.sidecar.insight.rules.room import DAY, corrupt_ids
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import age, listed

RECENT_SECONDS: Final = 60
"""Kvorum members compare themselves every few seconds, so an older agreement is out of date."""

_REPLACED: Final = {
    pb.Integrity.DAMAGED_DATABASE: (
        "{name}'s database was damaged.",
        "It was replaced, and no data was lost. Check the disk (see `dmesg`).",
    ),
    pb.Integrity.DIVERGED: (
        "{name}'s data differed from the other members' data.",
        "It now has a copy of the majority's database, but may have given wrong responses before."
        " Its former database is kept as `member/snap/kvorum.mdb.damaged`.",
    ),
    pb.Integrity.LOST_LOG: (
        "{name} had to join the cluster again.",
        "It has a new ID, and no data was lost. Its former files are kept in `member.damaged`.",
    ),
}


def fact(scene: Scene) -> pb.Fact | None:
    """Do all members have the same data?"""
    known = [member.integrity for member in scene.answering if member.HasField("integrity")]
    if len(scene.members) < 2 or not known:
        return None
    agreed = max(one.agreed for one in known)
    ago = f"{age(max(1.0, (scene.now - agreed) / 1000))} ago"
    if scene.diverged or corrupt_ids(scene):
        detail = f"they last agreed {ago}" if agreed else ""
        return pb.Fact(severity=pb.FAILING, answer="Members have different data", detail=detail)
    if not agreed:
        return pb.Fact(severity=pb.UNKNOWN, answer="Members have not been compared yet")
    # etcd members are only compared by scrubs.
    limit = RECENT_SECONDS if len(known) == len(scene.answering) else 2 * DAY
    if scene.now - agreed > 1000 * limit:
        detail = f"they last agreed {ago}"
        return pb.Fact(severity=pb.UNKNOWN, answer="Members cannot be compared", detail=detail)
    return pb.Fact(answer="Members have the same data", detail=f"compared {ago}")


def diverged(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that differ from the others, unless a CORRUPT alarm says so already."""
    alarmed = corrupt_ids(scene)
    disputed = [member.name for member in scene.diverged if member.integrity.disputed]
    if disputed and not alarmed:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The members' data differs, and no majority has the same data.",
            figures=f"Requests for keys are refused on {listed(disputed)}. If a member is down,"
            " start it, so that it can decide who is right.",
            command="kvorumctl endpoint hashkv --cluster",
        )
    for member in scene.diverged:
        # The finding about a stopped member has its own reason and command.
        if member.integrity.disputed or member.id in alarmed or member.HasField("last_words"):
            continue
        is_etcd = member.release == "etcd"
        yield pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name}'s data differs from the other members' data.",
            figures="It runs etcd, and keeps serving the wrong data until you replace it."
            if is_etcd
            else "It stops serving, and copies the database of another member.",
            member=member.name,
            command=advice.replace(member) if is_etcd else "",
        )


def damaged_records(scene: Scene) -> Iterator[pb.Finding]:
    """Report records that no other member has sent a copy of."""
    for member in scene.answering:
        count = member.integrity.damaged
        if not count:
            continue
        effect = "Reads of their keys fail."
        if member.integrity.blocked:
            effect = "It needs one of them for the next write, and refuses requests until then."
        step = "Write these keys again and compact the history, or restore a backup."
        if scene.silent:
            step = f"Start {listed(one.name for one in scene.silent)}, which may have a copy."
        yield pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name} has {count:,} damaged record{'' if count == 1 else 's'}.",
            figures=f"{effect} {step}",
            member=member.name,
        )


def replaced(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that have replaced their database or their log within the last day."""
    for member in scene.answering:
        integrity = member.integrity
        if integrity.last_fault in _REPLACED and scene.now - integrity.last_repair < 1000 * DAY:
            fault, figures = _REPLACED[integrity.last_fault]
            yield pb.Finding(
                severity=pb.WARNING,
                fault=fault.format(name=member.name),
                figures=figures,
                since=integrity.last_repair,
                member=member.name,
            )
