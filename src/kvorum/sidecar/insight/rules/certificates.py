"""When certificates expire."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules import advice
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import age, listed

SOON: Final = 30 * 86400
"""Seconds before a certificate expires at which to warn. Issuing a new one can take a while."""


class Ending(NamedTuple):
    """The certificate that expires first on a member, and all uses of its file. The file name is
    empty for users who may not see it."""

    ends: int
    member: str
    file: str
    uses: list[str]
    renews: bool

    def left(self, now: int) -> float:
        """Return the seconds until it expires."""
        return (self.ends - now) / 1000


def endings(scene: Scene) -> list[Ending]:
    """Return one for each member that has certificates, the earliest first."""
    found = []
    for member in scene.answering:
        if member.certificates:
            first = min(member.certificates, key=lambda one: one.ends)
            same = (first.file, first.ends)
            uses = [one.use for one in member.certificates if (one.file, one.ends) == same]
            found.append(Ending(first.ends, member.name, first.file, uses, first.renews))
    return sorted(found)


def ends_soon(scene: Scene) -> Iterator[pb.Finding]:
    """Report certificates that have expired, or will do so within `SOON`."""
    for ending in endings(scene):
        left = ending.left(scene.now)
        if left >= SOON:
            continue
        name = f"A certificate on {ending.member}"
        member = next(one for one in scene.answering if one.name == ending.member)
        command = "" if any(use.endswith("CA") for use in ending.uses) else advice.renew(member)
        by_hand = "Replace the file. No restart is needed."
        step = "A restart renews it." if command or ending.renews else by_hand
        yield pb.Finding(
            severity=pb.WARNING if left > 0 else pb.FAILING,
            fault=f"{name} expires in {age(left)}." if left > 0 else f"{name} has expired.",
            figures=f"It is the {listed(ending.uses)} certificate"
            f"{f': {ending.file}' if ending.file else ''}. {step}",
            command=command,
            link=f"#/members/{ending.member}",
            on=ending.member,
            member=ending.member,
            column="certificates",
        )


def ends_later(scene: Scene) -> Iterator[pb.Finding]:
    """Report the certificate that expires next, if that is not soon."""
    for ending in endings(scene)[:1]:
        if ending.left(scene.now) >= SOON:
            step = "Replace the file before then. No restart is needed."
            yield pb.Finding(
                severity=pb.LATER,
                fault=f"A certificate on {ending.member} will expire.",
                figures="The member will renew it before then." if ending.renews else step,
                since=ending.ends,
                link=f"#/members/{ending.member}",
            )
