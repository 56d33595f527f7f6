"""Advice that several findings share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import (
    LAG_THRESHOLD_ENTRIES,
    has_stopped,
)
from kvorum._wire.pb import insightpb as pb

START_ADVICE: Final = " Start it in the same way as before."


def mark_never_started(member: pb.MemberReport) -> None:
    member.silence, member.silence_cause = "it was never started", pb.MemberReport.NEVER_STARTED


def explain_recovery(member: pb.MemberReport, members: Sequence[pb.MemberReport]) -> str:
    """Return how to bring back a member that is not responding. The text starts with a space."""
    if member.silence_cause == pb.MemberReport.NEVER_STARTED:
        return (
            " Start it with an empty data directory, and the settings that were printed when it was"
            f" added. If it was added by mistake, run `{commands.remove_member(member)}`."
        )
    # A restart corrects neither a certificate nor a clock.
    if member.silence_cause == pb.MemberReport.TLS:
        return " Check its certificate, and the clocks of the machines."
    instructions = START_ADVICE if has_stopped(member) else " Start or restart it."
    voters = [peer for peer in members if not peer.learner]
    # A machine that refuses connections still exists, and only a majority can remove a member.
    if has_stopped(member) or 2 * sum(not peer.silence for peer in voters) <= len(voters):
        return instructions
    command = commands.replace_member(member)
    return f"{instructions} If its machine is permanently lost, run `{command}`."


def suggest_add_voter_step(members: Sequence[pb.MemberReport]) -> tuple[str, str]:
    """Return the next command to get one more voter. If there is none, return what to do instead,
    in the same form as `explain_recovery`."""
    for member in members:
        if member.learner:
            if member.has_tokens and not member.silence:  # `kvorum up` promotes its member
                return "", f" {member.name} will vote as soon as it has copied all data."
            # While it is down or copying data, other findings are about it.
            is_ready = not member.silence and member.behind < LAG_THRESHOLD_ENTRIES
            return commands.promote_member(member) if is_ready else "", ""
    if find_join_token_issuer(members):
        return commands.CREATE_JOIN_TOKEN, ""
    return "", f" Add one with `{commands.ADD_ANY_LEARNER}`."


def find_join_token_issuer(members: Iterable[pb.MemberReport]) -> str:
    """Return a member on whose machine join tokens can be made; empty if there is none."""
    # A learner refuses the requests of its machine's kvorumctl.
    candidates = (member for member in members if member.has_tokens and not member.learner)
    return next((member.name for member in candidates if not member.silence), "")
