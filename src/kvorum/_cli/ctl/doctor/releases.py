"""Shows which release each member runs, and compares it with the one that the user expects.

A rule already reports members that differ from each other. But after an upgrade that has restarted
no member, they all agree, so only the command can know that they run the wrong release.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._operations.sidecar.insight.rules.commands import PATIENT_DOCTOR
from kvorum._operations.sidecar.insight.rules.formatting import join_names
from kvorum._operations.sidecar.insight.rules.member_outliers import format_release
from kvorum._wire.pb import insightpb as pb
from kvorum.version import VERSION


def describe_releases(members: Sequence[pb.MemberReport]) -> str:
    """Return a text such as ``kvorum 1.0.0 on n1 and n2; unknown on n3``."""
    names_by_release: dict[str, list[str]] = {}
    for member in members:
        names_by_release.setdefault(_get_release(member) or "unknown", []).append(member.name)
    return "; ".join(
        f"{release} on {join_names(names)}" for release, names in names_by_release.items()
    )


def check_expected_release(diagnosis: pb.DiagnoseResponse, version: str) -> None:
    """Add a failure unless every member reports this version of Kvorum."""
    expected = f"kvorum {version}"
    others = [member for member in diagnosis.members if _get_release(member) != expected]
    if not others:
        return
    for finding in diagnosis.findings:
        if finding.command == PATIENT_DOCTOR:
            finding.command += f" --release {version}"
    # A member that is down may come back with any release.
    is_any_known = any(map(_get_release, others))
    advice = (
        "A member keeps its release until it restarts, even if you have installed another one."
        if is_any_known
        else "Try again when all members and their sidecars respond. A member of etcd cannot report"
        " the releases of the others."
    )
    finding = pb.Finding(
        rule="expected-release",
        severity=pb.FAILING,
        fault=f"Not every member reports the release {version}.",
        figures=f"The release is {describe_releases(others)}. {advice}",
    )
    diagnosis.findings.insert(0, finding)


def check_own_release(diagnosis: pb.DiagnoseResponse) -> None:
    """Add a note if no member runs this command's release. Only call this on a member's machine,
    where both usually come from one installation."""
    releases = set(filter(None, map(_get_release, diagnosis.members)))
    if releases and f"kvorum {VERSION}" not in releases:
        diagnosis.findings.add(
            rule="own-release",
            severity=pb.NOTE,
            fault=f"This command is from Kvorum {VERSION}, which no member runs.",
            figures="A member keeps its release until it restarts. To restart an embedded member,"
            " stop all processes that use its directory, and start them again.",
        )


def _get_release(member: pb.MemberReport) -> str:
    """Return an empty string if the release is unknown."""
    return "" if member.silence else format_release(member)
