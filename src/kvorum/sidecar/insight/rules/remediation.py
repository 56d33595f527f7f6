"""Advice that several findings share.

A suggested command must work when it is pasted. If none is known to work, the finding describes
what to do. Other members supply the parts of a command, so they must have passed
`report_sanitizer`, and every part is quoted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from kvorum.common.shell_commands import format_command, format_replace_command
from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.rules.cluster_state import LAG_THRESHOLD_ENTRIES, has_stopped

START_ADVICE: Final = " Start it in the same way as before."


def mark_never_started(member: pb.MemberReport) -> None:
    member.silence, member.silence_cause = "it was never started", pb.MemberReport.NEVER_STARTED


def explain_recovery(member: pb.MemberReport, members: Sequence[pb.MemberReport]) -> str:
    """Return how to bring back a member that is not responding. The text starts with a space."""
    if member.silence_cause == pb.MemberReport.NEVER_STARTED:
        return (
            " Start it with an empty data directory, and the settings that `kvorumctl member add`"
            f" printed. If it was added by mistake, run `kvorumctl member remove {member.id:x}`."
        )
    # A restart corrects neither a certificate nor a clock.
    if member.silence_cause == pb.MemberReport.TLS:
        return " Check its certificate, and the clocks of the machines."
    instructions = START_ADVICE if has_stopped(member) else " Start or restart it."
    voters = [peer for peer in members if not peer.learner]
    # A machine that refuses connections still exists, and only a majority can remove a member.
    if has_stopped(member) or 2 * sum(not peer.silence for peer in voters) <= len(voters):
        return instructions
    return (
        f"{instructions} If its machine is permanently lost, run `{build_replace_command(member)}`."
    )


def build_replace_command(member: pb.MemberReport) -> str:
    """Return the command that replaces a member, or prints the steps to do so."""
    return format_replace_command(member.name)


def suggest_add_voter_step(members: Sequence[pb.MemberReport]) -> tuple[str, str]:
    """Return the next command to get one more voter. If there is none, return what to do instead,
    in the same form as `explain_recovery`."""
    for member in members:
        if member.learner:
            if member.has_tokens and not member.silence:  # `kvorum up` promotes its member
                return "", f" {member.name} will vote as soon as it has copied all data."
            # While it is down or copying data, other findings are about it.
            is_ready = not member.silence and member.behind < LAG_THRESHOLD_ENTRIES
            return f"kvorumctl member promote {member.id:x}" if is_ready else "", ""
    if find_join_token_issuer(members):
        return "kvorumctl member token", ""
    return "", " Add one with `kvorumctl member add NAME --learner --peer-urls URL`."


def find_join_token_issuer(members: Iterable[pb.MemberReport]) -> str:
    """Return a member on whose machine join tokens can be made; empty if there is none."""
    # A learner refuses the requests of its machine's kvorumctl.
    candidates = (member for member in members if member.has_tokens and not member.learner)
    return next((member.name for member in candidates if not member.silence), "")


def build_disk_usage_command(path: str) -> str:
    """Return the command that shows what fills the disk that holds ``path``, if that is known."""
    find_mount_point = format_command("stat", "-Lc", "%m", path)
    return f'du -xah "$({find_mount_point})" | sort -rh | head -20' if path else ""
