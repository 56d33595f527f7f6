"""How each member was started, so that ``doctor`` can say how to start it again.

A member that is down cannot report this. So each member asks the others whenever they connect, and
stores their responses in a file, because the whole cluster may be restarted in the meantime.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.common.config import ServerConfig
from kvorum.common.masking import masked, masked_arguments
from kvorum.common.pb import insightpb as pb
from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember
from kvorum.sidecar.insight.known import Known
from kvorum.sidecar.insight.others import OF_ETCD, Others
from kvorum.sidecar.insight.rules.validation import validate, validated_launch

FILE_NAME: Final = "launches"
"""The file in the directory ``member``. It contains a ``MembersResponse``, and can be deleted."""
MAX_KEPT: Final = 32
"""How many members are remembered, including removed ones, which may join again."""
MAX_FILE_BYTES: Final = 1 << 20
_FIRST_PROCESSES: Final = 10
"""In a container with an init process, the member has a process ID below this."""


class Process(NamedTuple):
    """What Linux knows about a member's process. The last three are the contents of
    /proc/self/cgroup, /proc/self/mountinfo and /etc/resolv.conf."""

    pid: int
    parent: int
    arguments: Sequence[str]
    environ: Mapping[str, str]
    folder: str
    cgroup: str = ""
    mounts: str = ""
    resolver: str = ""


def launch_of(process: Process, config: ServerConfig) -> pb.Launch | None:
    """Return how a member was started, or None if it is embedded in another program."""
    program, *arguments = process.arguments or [""]
    if not program.endswith(("kvorum", "etcd", "kvorum/__main__.py")):
        return None
    launch = _supervisor(process)
    launch.member = config.name
    launch.data_dir = os.path.join(process.folder, config.data_dir)
    home = os.path.dirname(launch.data_dir)
    launch.has_tokens = os.path.exists(os.path.join(home, "kvorumctl.env"))
    if launch.by == pb.Launch.TERMINAL:
        launch.pid = process.pid
        if arguments[:1] == ["up"]:
            # The other flags matter only at the first start, and a join token is a secret.
            launch.command = shlex.join([*_program(process), "up", "--data-dir", home])
        else:
            launch.command = _command(process, config)
    return launch


def _supervisor(process: Process) -> pb.Launch:
    environ = process.environ
    # Terminals and other programs also run in containers and in services. Those can only restart
    # the member if it is their main process.
    is_first = process.parent == 0 or (process.parent == 1 and process.pid < _FIRST_PROCESSES)
    if is_first and "KUBERNETES_SERVICE_HOST" in environ:
        space = re.search(r"^search ([\w-]+)\.svc\.", process.resolver, re.MULTILINE)
        pod = environ.get("POD_NAME") or environ.get("HOSTNAME") or socket.gethostname()
        return pb.Launch(by=pb.Launch.KUBERNETES, name=pod, namespace=space[1] if space else "")
    found = re.search(r"/(overlay-)?containers/([0-9a-f]{12})[0-9a-f]{52}/", process.mounts)
    if is_first and found:
        return pb.Launch(by=pb.Launch.PODMAN if found[1] else pb.Launch.DOCKER, name=found[2])
    unit = re.search(r"/([^/\n]+\.service)$", process.cgroup, re.MULTILINE)
    is_main = environ.get("SYSTEMD_EXEC_PID") == str(process.pid) or (
        "SYSTEMD_EXEC_PID" not in environ  # before systemd 248
        and "INVOCATION_ID" in environ
        and str(process.parent) == environ.get("MANAGERPID", "1")
    )
    if unit and is_main:
        by = pb.Launch.SYSTEMD_USER if "/user@" in process.cgroup else pb.Launch.SYSTEMD
        return pb.Launch(by=by, name=unit[1].removesuffix(".service"))
    return pb.Launch(by=pb.Launch.TERMINAL)


def _program(process: Process) -> list[str]:
    program = os.path.normpath(os.path.join(process.folder, process.arguments[0]))
    if program.endswith(".py"):
        return [sys.executable, "-m", "kvorum"]
    name = os.path.basename(program)
    is_on_path = shutil.which(name, path=process.environ.get("PATH", "")) == program
    return [name if is_on_path else program]


def _command(process: Process, config: ServerConfig) -> str:
    """Return the command line with its variables, or an empty string if it contains a secret."""
    # Repeating this flag would remove all other members from the cluster.
    forces = re.compile("force.new.cluster", re.IGNORECASE).search
    arguments = [word for word in process.arguments[1:] if not forces(word)]
    variables = {
        name: value
        for name, value in sorted(process.environ.items())
        if re.fullmatch(r"ETCD_\w+", name, re.ASCII) and not forces(name)
    }
    if masked_arguments(arguments) != arguments or any(
        masked(name, value) != value for name, value in variables.items()
    ):
        return ""
    words = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
    command = " ".join([*words, shlex.join([*_program(process), *arguments])])
    paths = (value for name, value in vars(config).items() if name.endswith(("_file", "_dir")))
    if all(os.path.isabs(path) for path in paths if path):
        return command
    return f"cd {shlex.quote(process.folder)} && {command}"


def _text(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def read_launches(member_dir: str) -> list[pb.MemberReport]:
    """Return what a member has stored, its own report last. A damaged file counts as empty.

    Only that last report has a command, and only if this user or root owns the file. Anybody else
    could use it to run a program as this user.
    """
    try:
        # The path may come from the network, and opening a named pipe would block.
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW
        with open(os.open(Path(member_dir, FILE_NAME), flags), "rb") as file:
            reports = list(pb.MembersResponse.FromString(file.read(MAX_FILE_BYTES) or b"").members)
            # Through a link, a stranger could name a file of root's whose content it controls.
            stat = os.fstat(file.fileno())
            is_trusted = stat.st_uid in (0, os.geteuid()) and stat.st_nlink == 1
    except (OSError, DecodeError):
        return []
    for report in reports[:-1] if is_trusted else reports:
        validate(report)
    return reports


class Launches:
    """The launches of this member and of the others. They are found by peer URL, because a member
    that joins again keeps its URLs but gets a new ID."""

    def __init__(self, known: Known, others: Others) -> None:
        self.own: pb.Launch | None = None
        self._known = known
        self._others = others
        self._kept: list[pb.MemberReport] = []
        self._connected: set[int] = set()
        self._unasked: set[int] = set()
        self._news = asyncio.Event()

    def observe(self, connected: Iterable[int]) -> None:
        """Record which members are connected. One that was away may have been restarted."""
        now = set(connected)
        self._unasked = (self._unasked | (now - self._connected)) & now
        self._connected = now
        if self._unasked:
            self._news.set()

    def of(self, member: ClusterMember) -> pb.Launch | None:
        """Return how another member was last started, if that is known."""
        for kept in reversed(self._kept):
            if kept.id == member.id or set(kept.peer_urls) & set(member.peer_urls):
                return kept.launch
        return None

    async def follow(self) -> None:
        """Keep the launches up to date, until the sidecar exits."""
        config = self._known.config
        pid, parent, arguments = await self._known.server.ask("process")
        files = map(_text, ("/proc/self/cgroup", "/proc/self/mountinfo", "/etc/resolv.conf"))
        # The sidecar has inherited everything else from the member's process.
        process = Process(pid, parent, arguments, os.environ, os.getcwd(), *files)
        self.own = launch_of(process, config)
        # Without the dashboard, sidecars run only when needed, and asking would start them all.
        if self.own is None or config.ui == "off":
            return
        stored = await asyncio.to_thread(read_launches, config.member_dir)
        self._kept = stored[:-1]
        while True:
            me = self._known.find(self._known.member)
            reports = [*self._kept, _report(me, self.own)]
            if reports != stored:
                await asyncio.to_thread(_store, config.member_dir, reports)
                stored = reports
            await self._news.wait()
            self._news.clear()
            await asyncio.gather(*map(self._ask, list(self._unasked)))

    async def _ask(self, member: int) -> None:
        request = pb.MembersRequest(local=True)
        heard = await self._others.ask_one(MemberID(member), "Members", request, pb.MembersResponse)
        if heard is None or (heard.answer is None and heard.silence != OF_ETCD):
            return  # the next report causes another attempt
        self._unasked.discard(member)
        reports = heard.answer.members if heard.answer else ()
        self.note(heard.member, reports[0].launch if reports else pb.Launch())

    def note(self, member: ClusterMember, launch: pb.Launch) -> None:
        """Remember what a member has just reported."""
        if launch.ByteSize():
            launch = validated_launch(launch, member.name or launch.member)
        if self.of(member) == launch:
            return
        self._news.set()
        urls = set(member.peer_urls)
        rest = [one for one in self._kept if one.id != member.id and not urls & {*one.peer_urls}]
        self._kept = [*rest, _report(member, launch)][-MAX_KEPT:]


def _report(member: ClusterMember, launch: pb.Launch) -> pb.MemberReport:
    return pb.MemberReport(id=member.id, peer_urls=member.peer_urls, launch=launch)


def _store(member_dir: str, reports: list[pb.MemberReport]) -> None:
    half = Path(member_dir, f"{FILE_NAME}.part")
    # If the disk is full, the launches are still in memory.
    with suppress(OSError):
        half.write_bytes(pb.MembersResponse(members=reports).SerializeToString())
        half.replace(half.with_name(FILE_NAME))
