"""Builds remediation commands for a member, based on how it was set up and launched.

A suggested command must work when it is pasted. If none is known to work, these functions return an
empty string, and the finding describes what to do. Other members supply the parts of a command, so
they must have passed `report_sanitizer`, and every part is quoted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os.path import dirname
from shlex import join, quote
from typing import Final

from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.rules.cluster_state import LAG_THRESHOLD_ENTRIES

_SUPERVISOR_COMMANDS: Final = {
    pb.Launch.SYSTEMD: "systemctl",
    pb.Launch.SYSTEMD_USER: "systemctl --user",
    pb.Launch.DOCKER: "docker",
    pb.Launch.PODMAN: "podman",
}
"""The programs that have the subcommands ``start`` and ``restart``."""
_CONTAINER_RUNTIMES: Final = (pb.Launch.DOCKER, pb.Launch.PODMAN)
NEVER_STARTED: Final = "it was never started"
"""The ``silence`` of a member that was added to the cluster, but has not joined it yet."""


def build_recovery_command(member: pb.MemberReport) -> str:
    """Return the command that brings back a member that is not responding."""
    if member.silence == NEVER_STARTED:
        return ""
    if "refused" in member.silence:
        return build_start_command(member.launch)
    # A restart corrects neither a certificate nor a clock.
    return "" if _has_tls_error(member) else build_restart_or_resume_command(member.launch)


def get_command_host(member: pb.MemberReport) -> str:
    """Return the member on whose machine to run `build_recovery_command`; empty if any machine will
    do."""
    if member.launch.by == pb.Launch.KUBERNETES:
        return ""
    return member.launch.member or member.name


def build_start_command(launch: pb.Launch) -> str:
    """Return the command that starts a member that is not running."""
    if launch.by == pb.Launch.KUBERNETES:
        # Kubernetes already restarts it, so the question is why it keeps stopping.
        return _build_kubectl_command(launch, "logs", "--previous", "--tail=20", launch.name)
    if launch.by in _SUPERVISOR_COMMANDS:
        return f"{_SUPERVISOR_COMMANDS[launch.by]} start {quote(launch.name)}"
    if launch.command or not (launch.by == pb.Launch.TERMINAL and launch.has_tokens):
        return launch.command
    base_dir = dirname(launch.data_dir)
    return join(["kvorum", "up", "--data-dir", base_dir]) if base_dir else ""


def build_restart_or_resume_command(launch: pb.Launch) -> str:
    """Return the command for a member that may be frozen, or may not be running."""
    if launch.by == pb.Launch.KUBERNETES:
        return _build_kubectl_command(launch, "delete", "pod", launch.name)
    if launch.by in _SUPERVISOR_COMMANDS:
        return f"{_SUPERVISOR_COMMANDS[launch.by]} restart {quote(launch.name)}"
    if not launch.pid:
        return ""
    # This undoes Ctrl-Z. Unlike other signals, it is harmless if another process has the ID by now.
    resume = f"kill -CONT {launch.pid}"
    return f"{resume} || ({command})" if (command := build_start_command(launch)) else resume


def explain_resume_command(command: str) -> str:
    """Explain a command from `build_restart_or_resume_command`, if it needs that. The text is empty
    or starts with a space."""
    if not command.startswith("kill -CONT"):
        return ""
    otherwise = "; if the process is gone, the rest starts it again" if "||" in command else ""
    return f" `kill -CONT` resumes its process in case it was suspended{otherwise}."


def explain_recovery_command(member: pb.MemberReport, members: Sequence[pb.MemberReport]) -> str:
    """Return what `build_recovery_command` does if that is not obvious, or what to do if there is
    no command. The text is empty or starts with a space."""
    command = build_recovery_command(member)
    if member.silence == NEVER_STARTED:
        return (
            " Start it with an empty data directory, and the settings that `kvorumctl member add`"
            f" printed. If it was added by mistake, run `kvorumctl member remove {member.id:x}`."
        )
    if _has_tls_error(member):
        return " Check its certificate, and the clocks of the machines."
    instructions = (
        explain_resume_command(command) if command else " Start it in the same way as before."
    )
    if member.launch.by == pb.Launch.TERMINAL and not build_start_command(member.launch):
        instructions += " On its machine, `kvorumctl doctor` may know the command that starts it."
    voters = [peer for peer in members if not peer.learner]
    # A machine that refuses connections still exists, and only a majority can remove a member.
    if "refused" in member.silence or 2 * sum(not peer.silence for peer in voters) <= len(voters):
        return instructions
    return (
        f"{instructions} If its machine is permanently lost, run `{build_replace_command(member)}`."
    )


def _has_tls_error(member: pb.MemberReport) -> bool:
    return "certificate" in member.silence or "TLS" in member.silence


def _build_kubectl_command(launch: pb.Launch, *arguments: str) -> str:
    return join(["kubectl", *(("-n", launch.namespace) if launch.namespace else ()), *arguments])


def build_replace_command(member: pb.MemberReport) -> str:
    """Return the command that replaces a member, or prints the steps to do so."""
    return f"kvorumctl member replace {quote(member.name)}"


def suggest_add_voter_step(members: Sequence[pb.MemberReport]) -> tuple[str, str]:
    """Return the next command to get one more voter. If there is none, return what to do instead,
    in the same form as `explain_recovery_command`."""
    for member in members:
        if member.learner:
            if member.launch.has_tokens and not member.silence:  # `kvorum up` promotes its member
                return "", f" {member.name} will vote as soon as it has copied all data."
            # While it is down or copying data, other findings are about it.
            is_ready = not member.silence and member.behind < LAG_THRESHOLD_ENTRIES
            return f"kvorumctl member promote {member.id:x}" if is_ready else "", ""
    if find_join_token_issuer(members):
        return "kvorumctl member token", ""
    return "", " Add one with `kvorumctl member add NAME --learner --peer-urls URL`."


def build_cert_renewal_command(member: pb.MemberReport) -> str:
    """Return the command that renews a member's own certificate. A member that ``kvorum up``
    created does that whenever it starts."""
    launch = member.launch
    if not launch.has_tokens:
        return ""
    if launch.pid and launch.command:
        # Wait until the process has exited, and its ports are free.
        wait = f"while kill -0 {launch.pid} 2>/dev/null; do sleep 1; done"
        return f"kill {launch.pid} && {wait} && {launch.command}"
    return build_restart_or_resume_command(launch) if launch.by in _SUPERVISOR_COMMANDS else ""


def find_join_token_issuer(members: Iterable[pb.MemberReport]) -> str:
    """Return a member on whose machine join tokens can be made; empty if there is none."""
    # A learner refuses the requests of its machine's kvorumctl.
    candidates = (member for member in members if member.launch.has_tokens and not member.learner)
    return next((member.name for member in candidates if not member.silence), "")


def build_disk_usage_command(member: pb.MemberReport) -> str:
    """Return the command that shows what fills a member's disk."""
    launch = member.launch
    if not launch.data_dir or launch.by in (*_CONTAINER_RUNTIMES, pb.Launch.KUBERNETES):
        return ""
    return f'du -xah "$(stat -Lc %m {quote(launch.data_dir)})" | sort -rh | head -20'
