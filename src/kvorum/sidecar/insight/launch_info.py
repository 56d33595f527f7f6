"""How each member was started, so that ``doctor`` can say how to start it again.

A member that is down cannot report this. So each member queries its peers whenever they connect,
and stores their responses in a file, because the whole cluster may be restarted in the meantime.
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

from kvorum.common.redact import redact_arguments, redact_setting
from kvorum.common.thread_pool import run_in_thread_to_completion
from kvorum.common.types import MemberID
from kvorum.config import ServerConfig
from kvorum.member.membership import ClusterMember
from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.peer_client import ETCD_MEMBER_REASON, PeerClient
from kvorum.sidecar.insight.rules.report_sanitizer import (
    sanitize_launch_info,
    sanitize_member_report,
)
from kvorum.sidecar.insight.sidecar_context import SidecarContext

FILE_NAME: Final = "launches"
"""The file in the directory ``member``. It contains a ``MembersResponse``, and can be deleted."""
MAX_STORED_MEMBERS: Final = 32
"""How many members are remembered, including removed ones, which may join again."""
MAX_FILE_BYTES: Final = 1 << 20
_CONTAINER_MAIN_PID_LIMIT: Final = 10
"""In a container with an init process, the member has a process ID below this."""


class ProcessInfo(NamedTuple):
    """What Linux knows about a member's process. The last three are the contents of
    /proc/self/cgroup, /proc/self/mountinfo and /etc/resolv.conf."""

    pid: int
    parent_pid: int
    arguments: Sequence[str]
    environ: Mapping[str, str]
    cwd: str
    cgroup: str = ""
    mounts: str = ""
    resolv_conf: str = ""


def detect_launch_info(process: ProcessInfo, config: ServerConfig) -> pb.Launch | None:
    """Return how a member was started, or None if it is embedded in an application."""
    executable, *arguments = process.arguments or [""]
    if not executable.endswith(("kvorum", "etcd", "kvorum/__main__.py")):
        return None
    launch = _detect_supervisor(process)
    launch.member = config.name
    launch.data_dir = os.path.join(process.cwd, config.data_dir)
    base_dir = os.path.dirname(launch.data_dir)
    launch.has_tokens = os.path.exists(os.path.join(base_dir, "kvorumctl.env"))
    if launch.by == pb.Launch.TERMINAL:
        launch.pid = process.pid
        if arguments[:1] == ["up"]:
            # The other flags matter only at the first start, and a join token is a secret.
            launch.command = shlex.join(
                [*_get_executable_argv(process), "up", "--data-dir", base_dir]
            )
        else:
            launch.command = _build_start_command(process, config)
    return launch


def _detect_supervisor(process: ProcessInfo) -> pb.Launch:
    environ = process.environ
    # Terminals and other programs also run in containers and in services. Those can only restart
    # the member if it is their main process.
    is_container_main = process.parent_pid == 0 or (
        process.parent_pid == 1 and process.pid < _CONTAINER_MAIN_PID_LIMIT
    )
    if is_container_main and "KUBERNETES_SERVICE_HOST" in environ:
        namespace = re.search(r"^search ([\w-]+)\.svc\.", process.resolv_conf, re.MULTILINE)
        pod = environ.get("POD_NAME") or environ.get("HOSTNAME") or socket.gethostname()
        return pb.Launch(
            by=pb.Launch.KUBERNETES, name=pod, namespace=namespace[1] if namespace else ""
        )
    container = re.search(r"/(overlay-)?containers/([0-9a-f]{12})[0-9a-f]{52}/", process.mounts)
    if is_container_main and container:
        return pb.Launch(
            by=pb.Launch.PODMAN if container[1] else pb.Launch.DOCKER, name=container[2]
        )
    unit = re.search(r"/([^/\n]+\.service)$", process.cgroup, re.MULTILINE)
    is_main = environ.get("SYSTEMD_EXEC_PID") == str(process.pid) or (
        "SYSTEMD_EXEC_PID" not in environ  # before systemd 248
        and "INVOCATION_ID" in environ
        and str(process.parent_pid) == environ.get("MANAGERPID", "1")
    )
    if unit and is_main:
        supervisor = pb.Launch.SYSTEMD_USER if "/user@" in process.cgroup else pb.Launch.SYSTEMD
        return pb.Launch(by=supervisor, name=unit[1].removesuffix(".service"))
    return pb.Launch(by=pb.Launch.TERMINAL)


def _get_executable_argv(process: ProcessInfo) -> list[str]:
    executable = os.path.normpath(os.path.join(process.cwd, process.arguments[0]))
    if executable.endswith(".py"):
        return [sys.executable, "-m", "kvorum"]
    name = os.path.basename(executable)
    is_on_path = shutil.which(name, path=process.environ.get("PATH", "")) == executable
    return [name if is_on_path else executable]


def _build_start_command(process: ProcessInfo, config: ServerConfig) -> str:
    """Return the command line with its variables, or an empty string if it contains a secret."""
    # Repeating this flag would remove all other members from the cluster.
    forces_new_cluster = re.compile("force.new.cluster", re.IGNORECASE).search
    arguments = [argument for argument in process.arguments[1:] if not forces_new_cluster(argument)]
    variables = {
        name: value
        for name, value in sorted(process.environ.items())
        if re.fullmatch(r"ETCD_\w+", name, re.ASCII) and not forces_new_cluster(name)
    }
    if redact_arguments(arguments) != arguments or any(
        redact_setting(name, value) != value for name, value in variables.items()
    ):
        return ""
    assignments = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
    command = " ".join([*assignments, shlex.join([*_get_executable_argv(process), *arguments])])
    paths = (value for name, value in vars(config).items() if name.endswith(("_file", "_dir")))
    if all(os.path.isabs(path) for path in paths if path):
        return command
    return f"cd {shlex.quote(process.cwd)} && {command}"


def _read_text_or_empty(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def read_launch_info_file(member_dir: str) -> list[pb.MemberReport]:
    """Return what a member has stored, its own report last. A corrupt file counts as empty.

    Only that last report has a command, and only if this user or root owns the file. Anybody else
    could use it to run a program as this user.
    """
    try:
        # The path may come from the network, and opening a named pipe would block.
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW
        with open(os.open(Path(member_dir, FILE_NAME), flags), "rb") as file:
            reports = list(pb.MembersResponse.FromString(file.read(MAX_FILE_BYTES) or b"").members)
            # With a hard link, an attacker could substitute a root-owned file whose content they
            # control.
            stat = os.fstat(file.fileno())
            is_trusted = stat.st_uid in (0, os.geteuid()) and stat.st_nlink == 1
    except (OSError, DecodeError):
        return []
    for report in reports[:-1] if is_trusted else reports:
        sanitize_member_report(report)
    return reports


class MemberLaunchInfoTracker:
    """Tracks how this member and its peers were launched. Peers are also looked up by peer URL,
    because a member that rejoins keeps its URLs but gets a new ID."""

    def __init__(self, context: SidecarContext, peers: PeerClient) -> None:
        self.local: pb.Launch | None = None
        self._context = context
        self._peers = peers
        self._peer_reports: list[pb.MemberReport] = []
        self._connected: set[int] = set()
        self._pending_peers: set[int] = set()
        self._wakeup = asyncio.Event()

    def observe(self, connected: Iterable[int]) -> None:
        """Record which members are connected. A reconnected one may have been restarted."""
        current = set(connected)
        self._pending_peers = (self._pending_peers | (current - self._connected)) & current
        self._connected = current
        if self._pending_peers:
            self._wakeup.set()

    def get(self, member: ClusterMember) -> pb.Launch | None:
        """Return how another member was last started, if that is known."""
        for report in reversed(self._peer_reports):
            if report.id == member.id or set(report.peer_urls) & set(member.peer_urls):
                return report.launch
        return None

    async def run(self) -> None:
        """Keep the launch info up to date, until the sidecar exits."""
        config = self._context.config
        pid, parent_pid, arguments = await self._context.server.request("process")
        files = map(
            _read_text_or_empty, ("/proc/self/cgroup", "/proc/self/mountinfo", "/etc/resolv.conf")
        )
        # The sidecar has inherited everything else from the member's process.
        process = ProcessInfo(pid, parent_pid, arguments, os.environ, os.getcwd(), *files)
        self.local = detect_launch_info(process, config)
        # Without the dashboard, sidecars run only when needed, and a query would start them all.
        if self.local is None or config.ui == "off":
            return
        stored = await asyncio.to_thread(read_launch_info_file, config.member_dir)
        self._peer_reports = stored[:-1]
        while True:
            local_member = self._context.get_member(self._context.member_id)
            reports = [*self._peer_reports, _build_member_report(local_member, self.local)]
            if reports != stored:
                await run_in_thread_to_completion(
                    _write_launch_info_file, config.member_dir, reports
                )
                stored = reports
            await self._wakeup.wait()
            self._wakeup.clear()
            await asyncio.gather(*map(self._fetch_from_peer, list(self._pending_peers)))

    async def _fetch_from_peer(self, member: int) -> None:
        request = pb.MembersRequest(local=True)
        result = await self._peers.query_peer(
            MemberID(member), "Members", request, pb.MembersResponse
        )
        if result is None or (result.response is None and result.error != ETCD_MEMBER_REASON):
            return  # the next report causes another attempt
        self._pending_peers.discard(member)
        reports = result.response.members if result.response else ()
        self.record(result.member, reports[0].launch if reports else pb.Launch())

    def record(self, member: ClusterMember, launch: pb.Launch) -> None:
        """Remember what a member has just reported."""
        if launch.ByteSize():
            launch = sanitize_launch_info(launch, member.name or launch.member)
        if self.get(member) == launch:
            return
        self._wakeup.set()
        urls = set(member.peer_urls)
        other_reports = [
            report
            for report in self._peer_reports
            if report.id != member.id and not urls & {*report.peer_urls}
        ]
        self._peer_reports = [*other_reports, _build_member_report(member, launch)][
            -MAX_STORED_MEMBERS:
        ]


def _build_member_report(member: ClusterMember, launch: pb.Launch) -> pb.MemberReport:
    return pb.MemberReport(id=member.id, peer_urls=member.peer_urls, launch=launch)


def _write_launch_info_file(member_dir: str, reports: list[pb.MemberReport]) -> None:
    temp_path = Path(member_dir, f"{FILE_NAME}.part")
    # If the disk is full, the launch info is still in memory.
    with suppress(OSError):
        temp_path.write_bytes(pb.MembersResponse(members=reports).SerializeToString())
        temp_path.replace(temp_path.with_name(FILE_NAME))
