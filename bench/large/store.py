"""The members of a large store: their limits, their membership, and what ``--keep`` remembers."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from google.protobuf.message import Message

from bench.cluster import (
    CLUSTER_FLAGS,
    CLUSTER_SIZE,
    MEMBER_ADD,
    MEMBER_REMOVE,
    get_member_status,
    run_with_client,
)
from bench.large.dataset import Dataset
from bench.large.machine import Cgroups
from bench.loadgen.grpc_client import RANGE, RpcError, prefix_range_end
from bench.loadgen.socket_loop import LoadError
from bench.server_process import MemberProcess, ServerExecutable
from kvorum._wire.pb import etcdserverpb as pb

MEMBER_PROMOTE: Final = "/etcdserverpb.Cluster/MemberPromote"
TIMEOUT_SECONDS: Final = 3 * 3600.0
"""The time limit for anything that may have to read the whole store from a throttled disk."""
POLL_SECONDS: Final = 0.1
MEMBERSHIP_TIMEOUT_SECONDS: Final = 120.0
CAUGHT_UP_SECONDS: Final = 1.0
"""A member has caught up if it is at most this far behind the leader."""
NO_SCRUBS: Final = "--self-check-interval=8760h"
LOG_TAIL_LINES: Final = 15

ResponseT = TypeVar("ResponseT", bound=Message)


@dataclass(frozen=True, slots=True)
class StoreSettings:
    """``mode`` is "large" or "cold". ``steps`` contains the full names of the steps to run."""

    mode: str
    gigabytes: float
    value_bytes: int | None
    memory_mib: int | None
    steps: tuple[str, ...]
    rounds: int
    quick: bool
    keep: bool


class LimitedMember(MemberProcess):
    """A member that runs in its own cgroups, as do the tools that are started for it."""

    def __init__(self, program: ServerExecutable, root: Path, flags: tuple[str, ...]) -> None:
        super().__init__(program, root, flags, root.name)
        self.start_timeout = TIMEOUT_SECONDS
        self.cgroups = Cgroups(self.name)
        self.extra_flags: tuple[str, ...] = ()
        self._tool: subprocess.Popen[bytes] | None = None

    def build_command(self) -> list[str]:
        return self.cgroups.wrap_command([*super().build_command(), *self.extra_flags])

    def list_running_pids(self) -> list[int]:
        return [process.pid for process in (self._process, self._tool) if process is not None]

    def run_tool(self, suffix: str, arguments: Sequence[str], *, is_limited: bool) -> None:
        """Run the tool next to the server, such as ``etcdctl`` for the suffix "ctl"."""
        command = [self.program.command[0] + suffix, *arguments]
        with self.log_path.open("ab") as log:
            wrapped = self.cgroups.wrap_command(command) if is_limited else command
            self._tool = tool = subprocess.Popen(wrapped, stdout=log, stderr=log)
        try:
            if code := tool.wait():
                raise LoadError(f"{command[0]} exited with {code}: {self.read_log_tail()}")
        finally:
            self._tool = None
            tool.kill()
            tool.wait()


def wait_for(is_done: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise LoadError(f"timed out waiting for {what}")
        time.sleep(POLL_SECONDS)


class Store:
    """One member for ``--large``, or three for ``--cold``. Requests go to ``leader``."""

    def __init__(self, program: ServerExecutable, parent: Path, settings: StoreSettings) -> None:
        self.program = program
        self.settings = settings
        self.dataset = Dataset(settings.gigabytes, settings.value_bytes)
        size = f"{settings.gigabytes:g}gb-{settings.value_bytes or 'mixed'}"
        self.root = parent / f"{settings.mode}-{program.label}-{size}"
        self.is_cold = settings.mode == "cold"
        self.is_kvorum = "Kvorum" in program.get_version()
        self.is_filled = False
        self.history_revision = 0
        """Where the single overwrites start, or 0 if the store has no history to compact."""
        self.members: list[LimitedMember] = []
        self.created: list[LimitedMember] = []
        """All members, including learners and members that were removed."""
        self._state_path = self.root / "state.json"
        self._load_or_create_members()
        self.leader = self.members[0]

    def _load_or_create_members(self) -> None:
        if self._state_path.exists():
            state = json.loads(self._state_path.read_text())
            self.is_filled, self.history_revision = True, state["history_revision"]
            for name, port, peer_url in state["members"]:
                self.members.append(member := self._create_member(name))
                member.port, member.peer_url = port, peer_url
        else:
            shutil.rmtree(self.root, ignore_errors=True)
            count = CLUSTER_SIZE if self.is_cold else 1
            self.members = [self._create_member(f"m{index}") for index in range(count)]
        for member in self.members:
            member.set_initial_cluster(self.members, "new")

    def _create_member(self, name: str) -> LimitedMember:
        quota = max(8 << 30, int(self.settings.gigabytes * 3e9))
        own_flags = [NO_SCRUBS] if self.is_kvorum else []
        flags = (*CLUSTER_FLAGS, f"--quota-backend-bytes={quota}", *own_flags)
        self.created.append(member := LimitedMember(self.program, self.root / name, flags))
        return member

    def apply_limits(self, member: LimitedMember) -> None:
        """Set the limits that apply from the member's next start."""
        if self.settings.memory_mib:
            member.cgroups.limit_memory(self.settings.memory_mib)
        if self.is_cold:
            member.cgroups.limit_reads(self.root)

    def start(self) -> None:
        """Start all members, and wait until each has served a linearizable get."""
        for member in self.members:
            member.spawn()
        for member in self.members:
            member.wait_until_ready()

    def stop(self) -> None:
        for member in sorted(self.created, key=lambda member: member is self.leader):
            member.stop()

    def close(self) -> None:
        """Stop the members and remove their cgroups. Delete the data unless it is to be kept."""
        with ExitStack() as cleanup:
            for member in self.created:
                cleanup.callback(member.cgroups.remove)
            self.stop()
            if self.settings.keep and self.is_filled:
                self._save_state()
            else:
                shutil.rmtree(self.root, ignore_errors=True)

    def _save_state(self) -> None:
        members = [(member.name, member.port, member.peer_url) for member in self.members]
        state = {"members": members, "history_revision": self.history_revision}
        self._state_path.write_text(json.dumps(state))

    def format_log_tails(self) -> str:
        lines = []
        for member in self.created:
            if member.log_path.exists():
                lines.append(f"--- the end of {member.name}'s log")
                lines += member.log_path.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        return "\n".join(lines)

    # Requests

    def call(self, path: str, request: Message, response_type: type[ResponseT]) -> ResponseT:
        return run_with_client(
            self.leader.port,
            lambda client: client.call(path, request, response_type, timeout=TIMEOUT_SECONDS),
        )

    def count_keys(self, prefix: bytes) -> int:
        request = pb.RangeRequest(key=prefix, range_end=prefix_range_end(prefix), count_only=True)
        return self.call(RANGE, request, pb.RangeResponse).count

    def get_revision(self) -> int:
        return self.call(RANGE, pb.RangeRequest(key=b"none"), pb.RangeResponse).header.revision

    def get_term(self) -> int:
        running = (member for member in self.members if member.is_running())
        return max((get_member_status(member).raftTerm for member in running), default=0)

    # Membership

    @property
    def follower(self) -> LimitedMember:
        return next(member for member in self.members if member is not self.leader)

    def wait_until_stable(self) -> None:
        """Find the leader, and wait until the other members have caught up with it."""
        wait_for(self._find_leader, "a leader")
        for member in self.members:
            self.wait_for_catch_up(member)

    def _find_leader(self) -> bool:
        for member in self.members:
            status = get_member_status(member)
            if status.leader == status.header.member_id:
                self.leader = member
                return True
        return False

    def wait_for_catch_up(self, member: LimitedMember) -> None:
        def is_close_behind() -> bool:
            target, started_at = get_member_status(self.leader).raftAppliedIndex, time.monotonic()
            wait_for(lambda: get_member_status(member).raftAppliedIndex >= target, member.name)
            return target > 0 and time.monotonic() - started_at < CAUGHT_UP_SECONDS

        wait_for(is_close_behind, f"{member.name} to catch up")

    def add_learner(self) -> tuple[int, LimitedMember]:
        """Start a learner with an empty directory, and wait until it has caught up. Return (member
        ID, member)."""
        learner = self._create_member(f"new{time.time_ns() // 10**6}")
        learner.set_initial_cluster([*self.members, learner], "existing")
        self.apply_limits(learner)
        request = pb.MemberAddRequest(peerURLs=[learner.peer_url], isLearner=True)
        member_id = self._change_membership(MEMBER_ADD, request, pb.MemberAddResponse).member.ID
        learner.spawn()
        self.wait_for_catch_up(learner)
        return member_id, learner

    def promote(self, member_id: int, learner: LimitedMember) -> None:
        request = pb.MemberPromoteRequest(ID=member_id)
        self._change_membership(MEMBER_PROMOTE, request, pb.MemberPromoteResponse)
        self.members.append(learner)

    def remove(self, member_id: int, member: LimitedMember) -> None:
        """Remove a member from the cluster and stop it, but leave its files."""
        request = pb.MemberRemoveRequest(ID=member_id)
        self._change_membership(MEMBER_REMOVE, request, pb.MemberRemoveResponse)
        self.members = [other for other in self.members if other is not member]
        member.stop()

    def _change_membership(
        self, path: str, request: Message, response_type: type[ResponseT]
    ) -> ResponseT:
        """Retry while the members have not been connected for long enough, or a learner lags."""
        deadline = time.monotonic() + MEMBERSHIP_TIMEOUT_SECONDS
        while True:
            try:
                return self.call(path, request, response_type)
            except RpcError as error:
                is_temporary = "unhealthy" in error.message or "in sync" in error.message
                if not is_temporary or time.monotonic() > deadline:
                    raise
                time.sleep(POLL_SECONDS)
