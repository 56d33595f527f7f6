"""Who reaches whom: members that are running, but cannot connect to each other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import listed, sentence

_TOO_EARLY: Final = "not yet valid"
"""Part of OpenSSL's message for a certificate that was issued in the future."""
_REJECTED: Final = "alert bad certificate"
"""Part of the message on the other end of such a connection. An expired certificate and an unknown
CA cause other alerts."""


class Break(NamedTuple):
    """``source`` cannot connect to ``target``."""

    source: pb.MemberReport
    target: pb.MemberReport
    link: pb.Link

    @property
    def ends(self) -> set[str]:
        return {self.source.name, self.target.name}


def _failed(scene: Scene) -> list[Break]:
    members = {member.id: member for member in scene.members}
    return [
        Break(member, members[link.member], link)
        for member in scene.witnesses
        for link in member.links
        if link.error and link.member in members
    ]


def _breaks(scene: Scene) -> list[Break]:
    """Return the broken links between running members, unless a wrong clock explains them."""
    failed = _failed(scene)
    explained = [one.ends for one in failed if _TOO_EARLY in one.link.error]
    return [one for one in failed if not one.target.silence and one.ends not in explained]


def _isolated(scene: Scene) -> list[pb.MemberReport]:
    """Return the members that have no contact with any other, while the others work together."""
    breaks = _breaks(scene)
    return [
        member
        for member in scene.detached
        if not any(link.reached or link.live for link in member.links)
        and sum(one.source.id == member.id for one in breaks) > 1
    ]


def cut_off(scene: Scene) -> Iterator[pb.Finding]:
    """Report members that are running, but cannot reach any other."""
    for member in _isolated(scene):
        own = [one for one in _breaks(scene) if one.source.id == member.id]
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{member.name} is running, but is cut off from the other members.",
            figures=f"It cannot connect to {listed(one.target.name for one in own)}:"
            f" {own[0].link.error}. {_check(own)}",
            command=_list_rules(own),
            on=member.name,
            link="#/members",
            member=member.name,
            column="state",
        )


def broken(scene: Scene) -> Iterator[pb.Finding]:
    """Report pairs of running members of which one or both cannot connect to the other."""
    isolated = {member.name for member in _isolated(scene)}
    breaks = [one for one in _breaks(scene) if not one.ends & isolated]
    one_way: dict[str, list[Break]] = {}
    for one in breaks:
        both = [other for other in breaks if other.ends == one.ends]
        if len(both) == 1:
            one_way.setdefault(one.target.name, []).append(one)
        elif one is both[0]:
            yield _broken(f"{listed(sorted(one.ends))} cannot connect to each other.", both)
    for target, found in one_way.items():
        sources = listed(one.source.name for one in found)
        yield _broken(f"{sources} cannot connect to {target}, although it is running.", found)


def _broken(fault: str, breaks: list[Break]) -> pb.Finding:
    return pb.Finding(
        severity=pb.WARNING,
        fault=fault,
        figures=f"{sentence(breaks[0].link.error)} {_check(breaks)}",
        command=_list_rules(breaks),
        # Rules for incoming connections are the more common ones.
        on=breaks[0].target.name,
        link="#/members",
        member=breaks[0].target.name,
        column="state",
    )


def _is_about_tls(breaks: list[Break]) -> bool:
    return any(word in one.link.error for one in breaks for word in ("certificate", "TLS"))


def _list_rules(breaks: list[Break]) -> str:
    """Return the command that shows a machine's firewall, if that may be the cause."""
    return "" if _is_about_tls(breaks) else "nft list ruleset || iptables-save"


def _check(breaks: list[Break]) -> str:
    """Say where to look for the cause."""
    names = sorted({name for one in breaks for name in one.ends})
    if _is_about_tls(breaks):
        return f"Check the peer certificates and the clocks on {listed(names)}."
    paths = listed(f"from {one.source.name} to {one.link.url}" for one in breaks)
    where = "both machines" if len(names) == 2 else "all of these machines"
    return (
        f"Connections {paths} must be allowed. Check the routes, and the incoming and outgoing"
        f" firewall rules on {where}. This command lists the rules."
    )


def too_early(scene: Scene) -> Iterator[pb.Finding]:
    """Report certificates that are not yet valid. Either the machine that has issued one is ahead,
    or the machine that checks it is behind. These members cannot compare their clocks, because they
    cannot connect."""
    early = [one for one in _failed(scene) if _TOO_EARLY in one.link.error]
    if not early:
        yield from _rejecting(scene)
        return
    first = early[0]
    # The member that is involved in every failure is the odd one out.
    odd = sorted(set.intersection(*(one.ends for one in early)) or first.ends)
    rejects = "rejects" if len({one.source.name for one in early}) == 1 else "reject"
    sources = listed(sorted({one.source.name for one in early}))
    targets = sorted({one.target.name for one in early})
    certificates = "certificate" if len(targets) == 1 else "certificates"
    for name in odd:
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{name}'s clock {'is probably' if len(odd) == 1 else 'may be'} wrong.",
            figures=f"{sources} {rejects} the {certificates} of {listed(targets)} as not yet valid."
            + (" Correct the clock, then renew its certificate." if name in targets else ""),
            command="timedatectl set-ntp true",
            on=name,
            member=name,
            column="clock_offset",
        )


def _rejecting(scene: Scene) -> Iterator[pb.Finding]:
    """Report a machine that rejects the others' certificates, but has no member that could say why.
    A member does not respond to anybody until it has connected to its cluster."""
    early = [one.name for one in scene.silent if _TOO_EARLY in one.silence]
    if early and not scene.answering:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="This machine's clock is probably wrong.",
            figures=f"It rejects the certificates of {listed(early)} as not yet valid.",
            command="timedatectl set-ntp true",
            on="this machine",
        )
    rejected = [one for one in _failed(scene) if _REJECTED in one.link.error]
    for member in scene.silent:
        sources = sorted({one.source.name for one in rejected if one.target.id == member.id})
        # If it rejects only one certificate, that certificate may really be bad.
        if len(sources) > 1:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s clock is probably wrong.",
                figures=f"It rejects the certificates of {listed(sources)}, so it cannot work with"
                " them. If a clock is far behind, certificates appear to be not yet valid.",
                command="timedatectl set-ntp true",
                on=member.name,
                member=member.name,
                column="clock_offset",
            )


def without_symptoms(findings: list[pb.Finding], scene: Scene) -> list[pb.Finding]:
    """Drop the findings about failed TLS handshakes that a wrong clock explains. They would look
    like a second fault."""
    wrong = {one.member for one in findings if one.rule == "not-yet-valid"}
    explained = {
        member.name
        for member in scene.silent
        # A finding without a member is about the clock of the machine that asks.
        if wrong & {member.name, ""}
        and (_TOO_EARLY in member.silence or _REJECTED in member.silence)
    }
    return [one for one in findings if one.rule != "silent" or one.member not in explained]
