"""Adds information from the files of a member on this machine to a diagnosis: whether it is
running, and its exit report. The other members may not know these, or may all be down."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Final

from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.change_address import has_lost_address, uses_default_route
from kvorum._hosting.provisioning.member_dir import MemberDir, find_local_member_dir
from kvorum._member.ipc.exit_report import (
    LastKnownMemberIdentity,
    MemberExitReport,
    has_run_since_exit,
    is_data_dir_unused,
    read_exit_report_file,
)
from kvorum._operations.sidecar.insight.exit_reports import exit_report_to_proto
from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.formatting import format_as_sentence
from kvorum._operations.sidecar.insight.rules.member_exit_reasons import (
    add_exit_reasons_to_findings,
    update_findings_for_stopped_member,
)
from kvorum._operations.sidecar.insight.rules.report_sanitizer import is_safe_name
from kvorum._wire.pb import insightpb as pb

ETCD_DEFAULT_DATA_DIR: Final = "/var/lib/etcd"
"""The usual data directory of a member that was migrated from etcd."""
_OUTAGE_RULES: Final = ("no-majority", "no-leader", "silent", "cut-off", "link")
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "[::1]", "0.0.0.0", "[::]")


def _list_candidate_data_dirs(environ: Mapping[str, str]) -> list[str]:
    """Return where a member's data may be on this machine. The most specific path comes last."""
    member_dir = find_local_member_dir(environ)
    return list(
        filter(
            None,
            (
                ETCD_DEFAULT_DATA_DIR,
                member_dir.path,
                member_dir.data_dir,
                environ.get("ETCD_DATA_DIR"),
            ),
        )
    )


def identify_members_from_files(
    members: Sequence[pb.MemberReport], environ: Mapping[str, str]
) -> None:
    """Fill in the ID and name of this machine's member, if it is only known by an endpoint."""
    for data_dir in _list_candidate_data_dirs(environ):
        identity, _ = read_exit_report_file(data_dir)
        for member in members:
            if identity and is_safe_name(identity.name) and _matches_identity(member, identity):
                member.id, member.name = identity.member, identity.name


def add_local_exit_reports(diagnosis: pb.DiagnoseResponse, environ: Mapping[str, str]) -> None:
    """Explain why a member is not responding, if its data directory is on this machine."""
    for data_dir in _list_candidate_data_dirs(environ):
        identity, exit_report = read_exit_report_file(data_dir)
        if identity is None:
            continue
        for member in diagnosis.members:
            if not member.silence or not _matches_identity(member, identity):
                continue
            if report := _explain_exit(data_dir, identity, exit_report):
                member.last_words.CopyFrom(exit_report_to_proto(report))
                add_exit_reasons_to_findings(diagnosis.findings, diagnosis.members)
            elif not member.HasField("last_words") and is_data_dir_unused(data_dir, identity):
                member_dir = find_local_member_dir(environ)
                update_findings_for_stopped_member(
                    diagnosis.findings,
                    member,
                    _describe_lost_address(member_dir) if data_dir == member_dir.data_dir else "",
                )


def _explain_exit(
    data_dir: str, identity: LastKnownMemberIdentity, stored: MemberExitReport | None
) -> MemberExitReport | None:
    """A member stores no report in the files of another release. The stored one may be from a
    release that has taken them for damaged."""
    from kvorum._hosting.assembly.format_check import describe_other_data_format  # needs the server

    if is_data_dir_unused(data_dir, identity) and (text := describe_other_data_format(data_dir)):
        return MemberExitReport(identity.member, round(time.time() * 1000), "OTHER", text)
    return None if stored is None or has_run_since_exit(identity, stored) else stored


def add_wait_reason(diagnosis: pb.DiagnoseResponse, reason: str) -> None:
    """Add what the member on this machine has logged that it waits for. Unless the cluster works,
    that replaces the advice to start members, which may well be running."""
    if not reason:
        return
    is_working = diagnosis.facts[0].severity in (pb.SOUND, pb.WARNING)
    others = [
        finding for finding in diagnosis.findings if is_working or finding.rule not in _OUTAGE_RULES
    ]
    del diagnosis.findings[:]
    diagnosis.findings.add(
        rule="waiting",
        severity=pb.WARNING if is_working else pb.FAILING,
        fault="This machine is waiting.",
        figures=format_as_sentence(reason),
    )
    diagnosis.findings.extend(others)


def _describe_lost_address(member_dir: MemberDir) -> str:
    """Return a notice if the machine has lost its member's address. The text is empty or starts
    with a space."""
    host = read_text_or_empty(member_dir.address_file).partition("\n")[0].partition(" ")[0]
    if not has_lost_address(member_dir, host):
        return ""
    lost = f" This machine no longer has the address {host}."
    if uses_default_route(member_dir):
        return f"{lost} `{commands.START_MEMBER}` moves the member to the new one."
    return f"{lost} If it has a new one, start the member with `{commands.START_AT_ANY_ADDRESS}`."


def _matches_identity(member: pb.MemberReport, identity: LastKnownMemberIdentity) -> bool:
    # If no member responds, the diagnosis has no IDs, and uses the endpoints as names.
    return member.id == identity.member or _split_host_port(member.name) in map(
        _split_host_port, identity.client_urls
    )


def _split_host_port(url: str) -> tuple[str, str]:
    host, _, port = url.rpartition("://")[2].rpartition(":")
    return "localhost" if host in _LOCAL_HOSTS else host, port
