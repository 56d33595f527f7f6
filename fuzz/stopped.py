"""The files of a member that has ended, its backups, and the programs that read them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final, NamedTuple

from fuzz.case import Case, Wrong
from fuzz.prepared import member_in, once
from fuzz.world import Means
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.forked import run_tool
from tests.harness.member import OURS, QUICK, Member, MemberExited
from tests.harness.rpc import Client
from tests.harness.wait import wait_for

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"
COMPACT: Final = "/etcdserverpb.KV/Compact"
SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"
RANGES: Final = [
    pb.RangeRequest(key=first, range_end=end).SerializeToString()
    for first, end in ((b"\0", b"b"), (b"b", b"c"), (b"c", b"\0"))
]
"""Everything, in parts: a wrong index may have the right records in wrong places."""
FULL: Final = "*/*/full/*"
"""The full backups in an archive."""
KEYS: Final = 300
SECONDS: Final = 60.0
"""What takes longer hangs, even on a machine with too much to do."""


NO_WORDS: Final = "Traceback", "stacktrace"
"""What is said where nobody thought of an error."""
MOST_MEMORY: Final = 400
"""MiB for a program that reads some hundred KB."""


class End(NamedTuple):
    """Of a program: its exit code, negative if a signal ended it, all that it said, and the most
    memory that it had, in MiB."""

    code: int | None
    said: str
    memory: int = 0


def judged(end: End) -> str:
    """What is wrong with the end of a program, whatever it has read."""
    if end.code is None:
        return "a program hangs"
    if end.code < 0:
        return f"a signal ends a program\n{end}"
    if any(word in end.said for word in NO_WORDS) or (end.code and not end.said.strip()):
        return f"an error without words\n{end.said}"
    return f"too much memory\n{end}" if end.memory > MOST_MEMORY else ""


@once
def _whole(folder: Path) -> None:
    """Make the files of two members, ``own`` and ``other``. The same program has filled both: they
    differ in the names of some keys."""
    _fill(folder / "own", b"a")
    _fill(folder / "other", b"b")


def _fill(folder: Path, first: bytes) -> None:
    archive = folder / "archive"
    with member_in(folder, "--snapshot-count=50", f"--backup-to=file://{archive}") as client:
        for number in range(KEYS):
            key = first if number < KEYS // 2 else b"c"
            put = pb.PutRequest(key=key + b"%d" % (number % 100), value=b"%d" % number * 50)
            assert client.raw(PUT, put.SerializeToString()).ok
        # A compaction also writes the index.
        compaction = pb.CompactionRequest(revision=2, physical=True)
        assert client.raw(COMPACT, compaction.SerializeToString()).ok
        parts = client.collect(SNAPSHOT, b"")
        blobs = [pb.SnapshotResponse.FromString(part).blob for part in parts]
        (folder / "backup").write_bytes(b"".join(blobs))
        wait_for(lambda: any(archive.glob(FULL)), "a full backup", timeout=SECONDS)


class Stopped:
    """A copy of the files for each case, in ``folder``: ``data``, ``backup`` and ``archive``.
    ``other`` has those of a similar member."""

    def __init__(self, folder: Path, means: Means) -> None:
        self.folder = folder / "copy"
        self.other = _whole() / "other"
        self._means = means
        self.member = _Planted(means, self.folder)
        self._known: dict[tuple[str, ...], Any] = {}
        self.served: Any = None

    def expected(self, command: tuple[str, ...]) -> Any:
        """What there is after a command, or a start, if nobody has touched the files."""
        if command not in self._known:
            self.renew()
            self._known[command] = self.found(command, self.run(*command))
        return self._known[command]

    def found(self, command: tuple[str, ...], end: End) -> Any:
        """The data that a start has served, or that a command has restored. None if there is none,
        or if the command restores nothing."""
        if end.code != 0 or (command and "restore" not in command):
            return None
        return self.hash_of("restored") if command else self.served

    def renew(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        shutil.copytree(_whole() / "own", self.folder)

    def hash_of(self, name: str) -> Any:
        """The hash of all keys in a database; if there is none, what is wrong with it."""
        end = self.run("hashkv", name, "--write-out=json")
        return json.loads(end.said)["hash"] if end.code == 0 else end.said

    def run(self, *arguments: str) -> End:
        """Run a command of kvorumutl; without words, start a member."""
        if not arguments:
            return self._start()
        command = [*self._means.program("kvorumutl"), *arguments]
        try:
            done = run_tool(command, os.environ, folder=self.folder)
        except subprocess.TimeoutExpired:
            return End(None, "")
        return End(done.code, done.out + done.errors, done.memory)

    def _start(self) -> End:
        """Start a member, and stop it once it serves. ``served`` are its keys then."""
        member, self.served = self.member, None
        member.clear_log()
        code: int | None = None
        try:
            member.start(timeout=SECONDS)
            with Client(member.endpoint) as client:
                replies = client.at_once(RANGE, RANGES)
            found = [pb.RangeResponse.FromString(reply.body) for reply in replies]
            self.served = [[(kv.key, kv.value) for kv in one.kvs] for one in found]
            member.stop()
            code = 0
        except MemberExited:
            code = member.exit_code
        except (AssertionError, subprocess.TimeoutExpired):
            member.kill()
        return End(code, member.log_text())

    def put(self, case: Case) -> Wrong | None:
        """Do what the case says, and tell what is wrong then."""
        server: Any = self
        how = case.differs(None, case.ask(server))
        return Wrong(how.partition("\n")[0], case.what, how) if how else None

    def usable(self) -> bool:
        return True

    def close(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)


class _Planted(Member):  # type: ignore[misc]  # the tests have no types here
    """A member that may have a planted fault."""

    def __init__(self, means: Means, folder: Path) -> None:
        super().__init__(OURS, folder, flags=QUICK)
        self._means = means

    def command(self) -> list[str]:
        return [*self._means.program("kvorum"), *super().command()[1:]]
