"""Which command fits a member, given how it was set up and how it runs.

A suggested command must work when it is pasted. If none is known to work, these functions return an
empty string, and the finding says in words what to do. Other members supply the parts of a command,
so they must have passed `validation`, and every part is quoted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os.path import dirname
from shlex import join, quote
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import MANY_ENTRIES

_TOOLS: Final = {
    pb.Launch.SYSTEMD: "systemctl",
    pb.Launch.SYSTEMD_USER: "systemctl --user",
    pb.Launch.DOCKER: "docker",
    pb.Launch.PODMAN: "podman",
}
"""The programs that have the subcommands ``start`` and ``restart``."""
_CONTAINERS: Final = (pb.Launch.DOCKER, pb.Launch.PODMAN)
NEVER_STARTED: Final = "it was never started"
"""The ``silence`` of a member that was added to the cluster, but has not joined it yet."""


def remedy(silent: pb.MemberReport, members: Iterable[pb.MemberReport] = ()) -> str:
    """Return the command that brings back a member that is not responding. ``members`` are all
    members of its cluster."""
    if silent.silence == NEVER_STARTED:
        return rejoin(silent, members)
    if "refused" in silent.silence:
        return start(silent.launch)
    # A restart corrects neither a certificate nor a clock.
    return "" if _is_rejected(silent) else revive(silent.launch)


def machine(member: pb.MemberReport) -> str:
    """Return the member on whose machine to run `remedy`; empty if any machine will do."""
    if member.launch.by == pb.Launch.KUBERNETES:
        return ""
    return member.launch.member or member.name


def start(launch: pb.Launch) -> str:
    """Return the command that starts a member that is not running."""
    if launch.by == pb.Launch.KUBERNETES:
        # Kubernetes already restarts it, so the question is why it keeps stopping.
        return _kubectl(launch, "logs", "--previous", "--tail=20", launch.name)
    if launch.by in _TOOLS:
        return f"{_TOOLS[launch.by]} start {quote(launch.name)}"
    if launch.command or not (launch.by == pb.Launch.TERMINAL and launch.has_tokens):
        return launch.command
    home = dirname(launch.data_dir)
    return join(["kvorum", "up", "--data-dir", home]) if home else ""


def revive(launch: pb.Launch) -> str:
    """Return the command for a member that may be frozen, or may not be running."""
    if launch.by == pb.Launch.KUBERNETES:
        return _kubectl(launch, "delete", "pod", launch.name)
    if launch.by in _TOOLS:
        return f"{_TOOLS[launch.by]} restart {quote(launch.name)}"
    if not launch.pid:
        return ""
    # This undoes Ctrl-Z. Unlike other signals, it is harmless if another process has the ID by now.
    resume = f"kill -CONT {launch.pid}"
    return f"{resume} || ({command})" if (command := start(launch)) else resume


def resuming(command: str) -> str:
    """Explain a command from `revive`, if it needs that. The text is empty or starts with a
    space."""
    if not command.startswith("kill -CONT"):
        return ""
    otherwise = "; if the process is gone, the rest starts it again" if "||" in command else ""
    return f" `kill -CONT` resumes its process in case it was suspended{otherwise}."


def rejoining(launch: pb.Launch) -> str:
    """Return a sentence that says what the command from `rejoin` does."""
    old = "deletes its old data" if launch.by == pb.Launch.KUBERNETES else "sets its old data aside"
    return f"This command {old} and starts it, so that it copies the data from the others."


def rejoin(successor: pb.MemberReport, members: Iterable[pb.MemberReport]) -> str:
    """Return the command that starts a removed member as the ``successor`` that was added in its
    place. It keeps its settings, and its old data is set aside (`member.server.repair.rejoin`)."""
    launch = successor.launch
    if not launch.data_dir or not start(launch):
        return ""
    if launch.by == pb.Launch.KUBERNETES:
        # With an empty volume, the pods of deploy/ join by themselves.
        claim = _kubectl(launch, "delete", "--wait=false", "pvc", f"data-{launch.name}")
        return f"{claim} && {revive(launch)}"
    urls = [url for one in members if one.id != successor.id for url in one.peer_urls]
    mark = f"echo {join(urls)} > {quote(f'{launch.data_dir}/joining-again')}"
    if launch.by in _CONTAINERS:
        tool, name = _TOOLS[launch.by], quote(launch.name)
        image = f"$({tool} inspect -f '{{{{.Image}}}}' {name})"
        mark = f"{tool} run --rm --volumes-from {name} --entrypoint sh {image} -c {quote(mark)}"
    # A supervisor may keep restarting the removed member, so `start` might do nothing.
    return f"{mark} && {revive(launch) if launch.by in _TOOLS else start(launch)}"


def explain(silent: pb.MemberReport, members: Sequence[pb.MemberReport]) -> str:
    """Return what `remedy` does if that is not obvious, or what to do if there is no command. The
    text is empty or starts with a space."""
    command = remedy(silent, members)
    if silent.silence == NEVER_STARTED:
        if command:
            return f" {rejoining(silent.launch)}"
        return (
            " Start it with the settings that `kvorumctl member add` printed. If it was added by"
            f" mistake, run `kvorumctl member remove {silent.id:x}`."
        )
    if _is_rejected(silent):
        return " Check its certificate, and the clocks of the machines."
    start_it = resuming(command) if command else " Start it in the same way as before."
    if silent.launch.by == pb.Launch.TERMINAL and not start(silent.launch):
        start_it += " On its machine, `kvorumctl doctor` may know the command that starts it."
    voters = [one for one in members if not one.learner]
    # A machine that refuses connections still exists, and only a majority can remove a member.
    if "refused" in silent.silence or 2 * sum(not one.silence for one in voters) <= len(voters):
        return start_it
    return f"{start_it} If its machine is permanently lost, run `{replace(silent)}`."


def _is_rejected(silent: pb.MemberReport) -> bool:
    return "certificate" in silent.silence or "TLS" in silent.silence


def _kubectl(launch: pb.Launch, *words: str) -> str:
    return join(["kubectl", *(("-n", launch.namespace) if launch.namespace else ()), *words])


def replace(member: pb.MemberReport) -> str:
    """Return the command that replaces a member, or prints the steps to do so."""
    return f"kvorumctl member replace {quote(member.name)}"


def add_again(member: pb.MemberReport, members: Iterable[pb.MemberReport]) -> str:
    """Return the command that replaces a member that has stopped because of damage with a new one
    in the same role. Its next start finds the new member, and sets its old files aside."""
    others = [one for one in members if not (one.silence or one.learner)]
    urls = [url for one in others for url in one.client_urls]
    if not (member.peer_urls and urls):
        return replace(member)
    program = ["kvorumctl", f"--endpoints={','.join(urls)}", "member"]
    add = [*program, "add", member.name, f"--peer-urls={','.join(member.peer_urls)}"]
    steps = [
        join([*program, "remove", f"{member.id:x}"]),
        join(add + ["--learner"] * member.learner),
    ]
    return " && ".join(filter(None, [*steps, start(member.launch)]))


def grow(members: Sequence[pb.MemberReport]) -> tuple[str, str]:
    """Return the next command to get one more voter. If there is none, return what to do instead,
    in the same form as `explain`."""
    for one in members:
        if one.learner:
            if one.launch.has_tokens and not one.silence:  # `kvorum up` promotes its member
                return "", f" {one.name} will vote as soon as it has copied all data."
            # While it is down or copying data, other findings are about it.
            is_ready = not one.silence and one.behind < MANY_ENTRIES
            return f"kvorumctl member promote {one.id:x}" if is_ready else "", ""
    if inviter(members):
        return "kvorumctl member token", ""
    return "", " Add one with `kvorumctl member add NAME --learner --peer-urls URL`."


def renew(member: pb.MemberReport) -> str:
    """Return the command that renews a member's own certificate. A member that ``kvorum up``
    created does that whenever it starts."""
    launch = member.launch
    if not launch.has_tokens:
        return ""
    if launch.pid and launch.command:
        # Wait until the process has exited, and its ports are free.
        wait = f"while kill -0 {launch.pid} 2>/dev/null; do sleep 1; done"
        return f"kill {launch.pid} && {wait} && {launch.command}"
    return revive(launch) if launch.by in _TOOLS else ""


def inviter(members: Iterable[pb.MemberReport]) -> str:
    """Return a member on whose machine join tokens can be made; empty if there is none."""
    # A learner refuses the requests of its machine's kvorumctl.
    able = (one for one in members if one.launch.has_tokens and not one.learner)
    return next((one.name for one in able if not one.silence), "")


def largest_files(member: pb.MemberReport) -> str:
    """Return the command that shows what fills a member's disk."""
    launch = member.launch
    if not launch.data_dir or launch.by in (*_CONTAINERS, pb.Launch.KUBERNETES):
        return ""
    return f'du -xah "$(stat -Lc %m {quote(launch.data_dir)})" | sort -rh | head -20'
