"""Runs etcdctl against one or all members of a real cluster."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from harness.etcdctl_runner import CommandOutput, EtcdctlCommand, EtcdctlRunner
from harness.grpc_client import STATUS
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import (
    call_member,
    move_leader,
    spawn_added_member,
    start_cluster,
    wait_for_leader,
)

_TRANSIENT_ERRORS = (b"unhealthy cluster", b"not enough started members", b"in sync with leader")
"""Errors that members return until they have been connected to each other for a while."""


class ClusterEtcdctlRunner(EtcdctlRunner):
    """Runs etcdctl against a cluster. By default, commands target all running members. To target
    specific members, pass their names as the first argument, as in ``@a,b``."""

    def __init__(
        self, member_factory: MemberFactory, binary: Path, etcdctl: Path, directory: Path
    ) -> None:
        super().__init__(etcdctl, None, directory)
        self.binary = binary
        self.members: dict[str, MemberProcess] = {}
        self._member_factory = member_factory

    def create_member(self, name: str, binary: Path | None = None) -> MemberProcess:
        """Create a member without starting it."""
        member = self._member_factory(
            binary or self.binary, directory=self.directory / name, name=name
        )
        self.members[name] = member
        self._replacements.append((member.endpoint, f"<{name} client>"))
        self._replacements.append((f"127.0.0.1:{member.peer_port}", f"<{name} peer>"))
        return member

    def start(self, names: str, **binaries: Path) -> Self:
        """Start a new cluster. ``binaries`` overrides the binary for individual members."""
        self.member, *_ = start_cluster(
            [self.create_member(name, binaries.get(name)) for name in names]
        )
        self.wait_ready()
        return self

    def wait_ready(self) -> None:
        """Wait until all running members are healthy, and record their IDs."""
        for name, member in self.members.items():
            if member.running:
                member.wait_ready()
                header = call_member(member, STATUS).header
                self._mask_id(name, header.member_id)
                self._mask_id("cluster", header.cluster_id)

    def start_added_member(self, name: str) -> None:
        """Start a member that has been added, and wait until it follows the leader."""
        spawn_added_member(
            self.members[name], [member for member in self.members.values() if member.running]
        )
        wait_for_leader(self.members.values())

    def wipe_member(self, name: str) -> None:
        """Kill a member and delete its data."""
        self.members[name].kill()
        shutil.rmtree(self.members.pop(name).data_dir)

    def make_leader(self, name: str) -> None:
        move_leader(self.members.values(), self.members[name])

    def build_command(self, args: Sequence[str]) -> list[str]:
        names: Sequence[str] = [name for name, member in self.members.items() if member.running]
        if args[0].startswith("@"):
            names, args = args[0][1:].split(","), args[1:]
        endpoints = ",".join(self.members[name].endpoint for name in names)
        placeholders = {
            f"{name}_url": member.peer_url for name, member in self.members.items()
        } | self.saved_ids
        expanded_args = [arg.format_map(placeholders) for arg in args]
        return [str(self.etcdctl), f"--endpoints={endpoints}", *expanded_args]

    def run_with_retry(self, step: EtcdctlCommand) -> CommandOutput:
        """Run a command, retrying on transient errors, and return its output."""

        def try_command() -> CommandOutput | None:
            result = self._run_process(step)
            is_transient = any(text in result[2] for text in _TRANSIENT_ERRORS)
            return None if is_transient else self._normalize_result(step, result)

        return wait_for(try_command, f"final result of {step.args}", timeout=HANG_SECONDS)


class ClusterEtcdctlComparator:
    """Runs the same commands against two clusters and checks that the outputs match."""

    def __init__(self, reference: ClusterEtcdctlRunner, candidate: ClusterEtcdctlRunner) -> None:
        self.runners = (reference, candidate)
        self._pool = ThreadPoolExecutor(2)

    def run_on_both(self, action: Callable[[ClusterEtcdctlRunner], Any]) -> tuple[Any, Any]:
        """Run ``action`` on both clusters concurrently."""
        expected, actual = self._pool.map(action, self.runners)
        return expected, actual

    def compare_commands(self, *steps: EtcdctlCommand) -> None:
        for step in steps:
            expected, actual = self.run_on_both(lambda runner, step=step: runner.run_command(step))
            assert actual == expected, f"etcdctl {' '.join(step.args)}\n{expected}\n---\n{actual}"

    def compare_with_retry(self, step: EtcdctlCommand) -> None:
        """Run a command on both clusters, retrying on transient errors, and compare the outputs."""
        expected, actual = self.run_on_both(lambda runner: runner.run_with_retry(step))
        assert actual == expected, f"etcdctl {' '.join(step.args)}\n{expected}\n---\n{actual}"
