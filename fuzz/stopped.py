"""A stopped member's data directory and backups, and the commands that read them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final, NamedTuple

from fuzz.case import FuzzCase, Violation
from fuzz.prepared import cache_directory, run_member
from fuzz.world import FixtureConfig
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.forked import run_cli_tool
from tests.harness.member import (
    FAST_ELECTION_FLAGS,
    KVORUM_BINARY,
    MemberExitedError,
    MemberProcess,
)
from tests.harness.rpc import GrpcClient
from tests.harness.wait import wait_for

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"
COMPACT: Final = "/etcdserverpb.KV/Compact"
SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"
RANGE_REQUESTS: Final = [
    pb.RangeRequest(key=first, range_end=end).SerializeToString()
    for first, end in ((b"\0", b"b"), (b"b", b"c"), (b"c", b"\0"))
]
"""Covers the keyspace in several ranges, since a bad index may have valid records under wrong
keys."""
FULL_BACKUP_GLOB: Final = "*/*/full/*"
"""Matches the full backups in an archive."""
PUT_COUNT: Final = 300
HANG_TIMEOUT_SECONDS: Final = 60.0
"""Anything that takes longer is considered hung, even on an overloaded machine."""


TRACEBACK_MARKERS: Final = "Traceback", "stacktrace"
"""Output that indicates an unhandled error."""
MAX_MEMORY_MIB: Final = 400
"""Memory limit for a process that reads only a few hundred KB."""


class ProcessResult(NamedTuple):
    """The exit code (negative for a signal, None for a hang), output and peak memory in MiB."""

    code: int | None
    output: str
    peak_memory: int = 0


def describe_abnormal_exit(result: ProcessResult) -> str:
    """Describe a process result that is unacceptable for any input, or return ""."""
    if result.code is None:
        return "process hangs"
    if result.code < 0:
        return f"process killed by a signal\n{result}"
    if any(marker in result.output for marker in TRACEBACK_MARKERS) or (
        result.code and not result.output.strip()
    ):
        return f"failure without a proper error message\n{result.output}"
    return f"too much memory\n{result}" if result.peak_memory > MAX_MEMORY_MIB else ""


@cache_directory
def _build_intact_data_dirs(directory: Path) -> None:
    """Create the files of two members, ``own`` and ``other_directory``, that differ only in some
    key names."""
    _populate_member(directory / "own", b"a")
    _populate_member(directory / "other", b"b")


def _populate_member(directory: Path, prefix: bytes) -> None:
    archive = directory / "archive"
    with run_member(directory, "--snapshot-count=50", f"--backup-to=file://{archive}") as client:
        for number in range(PUT_COUNT):
            key = prefix if number < PUT_COUNT // 2 else b"c"
            put = pb.PutRequest(key=key + b"%d" % (number % 100), value=b"%d" % number * 50)
            assert client.call_raw(PUT, put.SerializeToString()).ok
        # A compaction also writes the index.
        compaction = pb.CompactionRequest(revision=2, physical=True)
        assert client.call_raw(COMPACT, compaction.SerializeToString()).ok
        parts = client.collect_stream(SNAPSHOT, b"")
        blobs = [pb.SnapshotResponse.FromString(part).blob for part in parts]
        (directory / "backup").write_bytes(b"".join(blobs))
        wait_for(
            lambda: any(archive.glob(FULL_BACKUP_GLOB)),
            "a full backup",
            timeout=HANG_TIMEOUT_SECONDS,
        )


class DataDirFixture:
    """Gives each case a fresh copy of ``data``, ``backup`` and ``archive`` in `directory`.

    `other_directory` holds the files of a similar member.
    """

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        self.directory = directory / "copy"
        self.other_directory = _build_intact_data_dirs() / "other"
        self._config = config
        self.member = _MutatedMember(config, self.directory)
        self._expected_cache: dict[tuple[str, ...], Any] = {}
        self.served_kvs: Any = None

    def get_expected_data(self, command: tuple[str, ...]) -> Any:
        """Return the data that a command, or member startup, produces from intact files."""
        if command not in self._expected_cache:
            self.reset_files()
            self._expected_cache[command] = self.get_resulting_data(
                command, self.run_command(*command)
            )
        return self._expected_cache[command]

    def get_resulting_data(self, command: tuple[str, ...], result: ProcessResult) -> Any:
        """Return the data that the member served or the command restored.

        Return None if the process failed or the command does not restore anything.
        """
        if result.code != 0 or (command and "restore" not in command):
            return None
        return self.hash_database("restored") if command else self.served_kvs

    def reset_files(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        shutil.copytree(_build_intact_data_dirs() / "own", self.directory)

    def hash_database(self, name: str) -> Any:
        """Return the hash of all keys in a database, or the error output if hashing fails."""
        result = self.run_command("hashkv", name, "--write-out=json")
        return json.loads(result.output)["hash"] if result.code == 0 else result.output

    def run_command(self, *arguments: str) -> ProcessResult:
        """Run a kvorumutl command, or start a member if there are no arguments."""
        if not arguments:
            return self._start_and_read_keys()
        command = [*self._config.build_command("kvorumutl"), *arguments]
        try:
            result = run_cli_tool(command, os.environ, cwd=self.directory)
        except subprocess.TimeoutExpired:
            return ProcessResult(None, "")
        return ProcessResult(result.code, result.stdout + result.stderr, result.peak_memory_mib)

    def _start_and_read_keys(self) -> ProcessResult:
        """Start a member, read its keys into `served_kvs`, and stop it."""
        member, self.served_kvs = self.member, None
        member.clear_log()
        code: int | None = None
        try:
            member.start(timeout=HANG_TIMEOUT_SECONDS)
            with GrpcClient(member.endpoint) as client:
                replies = client.call_concurrently(RANGE, RANGE_REQUESTS)
            responses = [pb.RangeResponse.FromString(reply.body) for reply in replies]
            self.served_kvs = [
                [(kv.key, kv.value) for kv in response.kvs] for response in responses
            ]
            member.stop()
            code = 0
        except MemberExitedError:
            code = member.exit_code
        except (AssertionError, subprocess.TimeoutExpired):
            member.kill()
        return ProcessResult(code, member.log_text())

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Run a case and return the violation, if any."""
        server: Any = self
        mismatch = case.describe_mismatch(None, case.run(server))
        return (
            Violation(mismatch.partition("\n")[0], case.description, mismatch) if mismatch else None
        )

    def is_usable(self) -> bool:
        return True

    def close(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)


class _MutatedMember(MemberProcess):  # type: ignore[misc]  # the test harness is untyped here
    """A member that runs with the configured mutation, if any."""

    def __init__(self, config: FixtureConfig, directory: Path) -> None:
        super().__init__(KVORUM_BINARY, directory, flags=FAST_ELECTION_FLAGS)
        self._config = config

    def build_command(self) -> list[str]:
        return [*self._config.build_command("kvorum"), *super().build_command()[1:]]
