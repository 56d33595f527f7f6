"""Rules for members that are running, but cannot connect to each other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import format_as_sentence, join_names
from kvorum._wire.pb import insightpb as pb

_NOT_YET_VALID_ERROR: Final = "not yet valid"
"""Part of OpenSSL's message for a certificate that was issued in the future."""
_BAD_CERTIFICATE_ERROR: Final = "alert bad certificate"
"""Part of the message on the other end of such a connection. An expired certificate and an unknown
CA cause other alerts."""


class LinkFailure(NamedTuple):
    """``source`` cannot connect to ``target``."""

    source: pb.MemberReport
    target: pb.MemberReport
    link: pb.Link

    @property
    def member_names(self) -> set[str]:
        return {self.source.name, self.target.name}


def _list_link_failures(cluster: ClusterState) -> list[LinkFailure]:
    members = {member.id: member for member in cluster.members}
    return [
        LinkFailure(member, members[link.member], link)
        for member in cluster.reporting_members
        for link in member.links
        if link.error and link.member in members
    ]


def _list_failures_between_running_members(cluster: ClusterState) -> list[LinkFailure]:
    """Return the broken links between running members, unless a wrong clock explains them."""
    failed = _list_link_failures(cluster)
    explained = [
        failure.member_names for failure in failed if _NOT_YET_VALID_ERROR in failure.link.error
    ]
    return [
        failure
        for failure in failed
        if not failure.target.silence and failure.member_names not in explained
    ]


def _find_isolated_members(cluster: ClusterState) -> list[pb.MemberReport]:
    """Return the members that have no contact with any other, while the others work together."""
    failures = _list_failures_between_running_members(cluster)
    return [
        member
        for member in cluster.disconnected_voters
        if not any(link.reached or link.live for link in member.links)
        and sum(failure.source.id == member.id for failure in failures) > 1
    ]


def check_isolated_members(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that are running, but cannot reach any other."""
    for member in _find_isolated_members(cluster):
        outgoing = [
            failure
            for failure in _list_failures_between_running_members(cluster)
            if failure.source.id == member.id
        ]
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{member.name} is running, but is cut off from the other members.",
            figures="It cannot connect to"
            f" {join_names(failure.target.name for failure in outgoing)}: {outgoing[0].link.error}."
            f" {_build_troubleshooting_hint(outgoing)}",
            command=_suggest_firewall_list_command(outgoing),
            on=member.name,
            link="#/members",
            member=member.name,
            column="state",
        )


def check_broken_links(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report pairs of running members of which one or both cannot connect to the other."""
    isolated = {member.name for member in _find_isolated_members(cluster)}
    failures = [
        failure
        for failure in _list_failures_between_running_members(cluster)
        if not failure.member_names & isolated
    ]
    one_way: dict[str, list[LinkFailure]] = {}
    for failure in failures:
        both = [other for other in failures if other.member_names == failure.member_names]
        if len(both) == 1:
            one_way.setdefault(failure.target.name, []).append(failure)
        elif failure is both[0]:
            yield _make_broken_link_finding(
                f"{join_names(sorted(failure.member_names))} cannot connect to each other.", both
            )
    for target, incoming in one_way.items():
        sources = join_names(failure.source.name for failure in incoming)
        yield _make_broken_link_finding(
            f"{sources} cannot connect to {target}, although it is running.", incoming
        )


def _make_broken_link_finding(fault: str, failures: list[LinkFailure]) -> pb.Finding:
    return pb.Finding(
        severity=pb.WARNING,
        fault=fault,
        figures=f"{format_as_sentence(failures[0].link.error)}"
        f" {_build_troubleshooting_hint(failures)}",
        command=_suggest_firewall_list_command(failures),
        # Rules for incoming connections are the more common ones.
        on=failures[0].target.name,
        link="#/members",
        member=failures[0].target.name,
        column="state",
    )


def _has_tls_error(failures: list[LinkFailure]) -> bool:
    return any(
        word in failure.link.error for failure in failures for word in ("certificate", "TLS")
    )


def _suggest_firewall_list_command(failures: list[LinkFailure]) -> str:
    """Return the command that shows a machine's firewall, if that may be the cause."""
    return "" if _has_tls_error(failures) else commands.LIST_FIREWALL_RULES


def _build_troubleshooting_hint(failures: list[LinkFailure]) -> str:
    """Describe where to look for the cause."""
    names = sorted({name for failure in failures for name in failure.member_names})
    if _has_tls_error(failures):
        return f"Check the peer certificates and the clocks on {join_names(names)}."
    paths = join_names(f"from {failure.source.name} to {failure.link.url}" for failure in failures)
    location = "both machines" if len(names) == 2 else "all of these machines"
    return (
        f"Connections {paths} must be allowed. Check the routes, and the incoming and outgoing"
        f" firewall rules on {location}. This command lists the rules."
    )


def check_certificates_not_yet_valid(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report certificates that are not yet valid. Either the machine that has issued one is ahead,
    or the machine that checks it is behind. These members cannot compare their clocks, because they
    cannot connect."""
    not_yet_valid = [
        failure
        for failure in _list_link_failures(cluster)
        if _NOT_YET_VALID_ERROR in failure.link.error
    ]
    if not not_yet_valid:
        yield from _infer_clock_skew_from_tls_rejections(cluster)
        return
    first = not_yet_valid[0]
    # The member that is involved in every failure is the odd one out.
    suspects = sorted(
        set.intersection(*(failure.member_names for failure in not_yet_valid)) or first.member_names
    )
    rejects = (
        "rejects" if len({failure.source.name for failure in not_yet_valid}) == 1 else "reject"
    )
    sources = join_names(sorted({failure.source.name for failure in not_yet_valid}))
    targets = sorted({failure.target.name for failure in not_yet_valid})
    certificates = "certificate" if len(targets) == 1 else "certificates"
    for name in suspects:
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{name}'s clock {'is probably' if len(suspects) == 1 else 'may be'} wrong.",
            figures=f"{sources} {rejects} the {certificates} of {join_names(targets)} as not yet"
            " valid."
            + (" Correct the clock, then renew its certificate." if name in targets else ""),
            command=commands.SYNCHRONIZE_CLOCK,
            on=name,
            member=name,
            column="clock_offset",
        )


def _infer_clock_skew_from_tls_rejections(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report a machine that rejects the others' certificates, but has no member that could say why.
    A member does not respond to anybody until it has connected to its cluster."""
    not_yet_valid = [
        member.name
        for member in cluster.unresponsive_members
        if _NOT_YET_VALID_ERROR in member.silence
    ]
    if not_yet_valid and not cluster.responsive_members:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="This machine's clock is probably wrong.",
            figures=f"It rejects the certificates of {join_names(not_yet_valid)} as not yet valid.",
            command=commands.SYNCHRONIZE_CLOCK,
            on="this machine",
        )
    rejected = [
        failure
        for failure in _list_link_failures(cluster)
        if _BAD_CERTIFICATE_ERROR in failure.link.error
    ]
    for member in cluster.unresponsive_members:
        sources = sorted(
            {failure.source.name for failure in rejected if failure.target.id == member.id}
        )
        # If it rejects only one certificate, that certificate may really be bad.
        if len(sources) > 1:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s clock is probably wrong.",
                figures=f"It rejects the certificates of {join_names(sources)}, so it cannot work"
                " with them. If a clock is far behind, certificates appear to be not yet valid.",
                command=commands.SYNCHRONIZE_CLOCK,
                on=member.name,
                member=member.name,
                column="clock_offset",
            )


def drop_findings_caused_by_clock_skew(
    findings: list[pb.Finding], cluster: ClusterState
) -> list[pb.Finding]:
    """Drop the findings about failed TLS handshakes that a wrong clock explains. They would look
    like a second fault."""
    skewed = {finding.member for finding in findings if finding.rule == "not-yet-valid"}
    explained = {
        member.name
        for member in cluster.unresponsive_members
        # A finding without a member is about the clock of the querying machine.
        if skewed & {member.name, ""}
        and (_NOT_YET_VALID_ERROR in member.silence or _BAD_CERTIFICATE_ERROR in member.silence)
    }
    return [
        finding
        for finding in findings
        if finding.rule != "silent" or finding.member not in explained
    ]
