"""Checks that kvorumctl escapes control characters in stored data before printing it."""

from __future__ import annotations

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.fixtures.base import FixtureConfig
from fuzz.fixtures.stopped_member_files import ProcessResult, describe_abnormal_exit
from fuzz.fuzz_case import FuzzCase, Violation
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import KvorumServer
from fuzz.targets.grpc import GrpcCase
from harness.forkserver import run_cli_tool
from kvorum._member.api.method_table import METHODS

WRITE_RPCS: Final = tuple(
    METHODS[f"/etcdserverpb.{name}"]
    for name in ("KV/Put", "KV/Txn", "Lease/LeaseGrant", "Auth/UserAdd", "Auth/RoleAdd")
)
COMMANDS: Final = (
    *(("undo", "", "--at=1"), ("history", "", "--after=1"), ("tree",), ("events",), ("doctor",)),
    *(("tree", "--depth=1"), ("export",), ("export", "--as=yaml"), ("top", "--once")),
)
"""The commands to test. The etcdctl-compatible commands are excluded, because they print keys and
values verbatim."""
CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
"""Characters that an attacker could put in a key to hide or forge a line of output."""


class CtlFixture:
    """A member to run kvorumctl commands against."""

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        self._config = config
        self._member = KvorumServer(config.forkserver, directory / "kvorum")
        self._member.wait_ready()
        self.client, self.tokens = self._member.client, dict[str, str]()

    def run_ctl(self, args: tuple[str, ...]) -> ProcessResult:
        """Run a kvorumctl command."""
        command = [*self._config.build_command("kvorumctl"), *args]
        try:
            result = run_cli_tool(
                [*command, f"--endpoints=127.0.0.1:{self._member.port}"], os.environ
            )
        except subprocess.TimeoutExpired:
            return ProcessResult(None, "")
        return ProcessResult(result.code, result.stdout + result.stderr, result.peak_memory_mib)

    def run_case(self, case: FuzzCase) -> Violation | None:
        server: Any = self
        mismatch = case.describe_mismatch(None, case.run(server))
        return (
            Violation(mismatch.partition("\n")[0], case.description, mismatch) if mismatch else None
        )

    def is_usable(self) -> bool:
        return not self._member.get_failure()

    def close(self) -> None:
        self._member.close()


@dataclass(frozen=True, slots=True)
class TerminalEscapeCase:
    """Sends several write requests, and then runs a kvorumctl command that displays the stored
    data."""

    writes: tuple[GrpcCase, ...]
    args: tuple[str, ...]

    @property
    def description(self) -> str:
        return f"kvorumctl {self.args[0]}"

    def run(self, server: Any) -> ProcessResult:
        for write in self.writes:
            write.run(server)
        result: ProcessResult = server.run_ctl(self.args)
        return result

    def describe_mismatch(self, expected: Any, actual: ProcessResult) -> str:
        match = CONTROL_CHARACTERS.search(actual.output)
        if match is None:
            return describe_abnormal_exit(actual)
        context = actual.output[max(0, match.start() - 100) : match.end() + 100]
        return f"control characters reach the terminal\n{context!r}"

    def format_reproducer(self) -> str:
        writes = "\n".join(write.format_reproducer() for write in self.writes)
        return f"{writes}\n# kvorumctl {' '.join(map(repr, self.args))}"


class TerminalEscapeTarget:
    name = "terminal"
    create_fixture = CtlFixture

    def generate_case(self, choices: ReplayableRandomSource) -> TerminalEscapeCase:
        writes = []
        for _ in range(1 + choices.int_below(5)):
            rpc = choices.pick(WRITE_RPCS)
            message = fuzzing_protobuf_encoder.encode_message(
                choices, message_generator.generate_message(choices, rpc.request)
            )
            writes.append(GrpcCase(rpc.path, message))
        return TerminalEscapeCase(tuple(writes), choices.pick(COMMANDS))
