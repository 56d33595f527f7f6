"""Tests that kvorumctl's own commands stay within the server's limits."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum.client import Client
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    CommandResult,
    RunningCommand,
    run_kvorumctl,
)

pytestmark = pytest.mark.realtime


def run_ctl(server: MemberProcess, *args: str) -> CommandResult:
    flags = ["--endpoints", server.endpoint, f"--command-timeout={HANG_SECONDS}s"]
    return run_kvorumctl([*flags, *args], b"", {})


def connect(server: MemberProcess) -> Client:
    return Client(server.endpoint, timeout=HANG_SECONDS)


def test_history_lists_many_revisions(kvorum: Path, members: MemberFactory) -> None:
    server = members(kvorum, flags=FAST_SERVER_FLAGS).start()
    with connect(server) as db:
        # A transaction cannot write a key twice, so each value gets its own revision.
        db.put_many(("key", str(number)) for number in range(1300))
    result = run_ctl(server, "history", "--after=200")
    assert result.code == 0, result
    assert result.out.endswith(b"revision 1301  wrote key\n")


@pytest.mark.slow
def test_history_continues_after_revision_that_is_too_large(
    kvorum: Path, members: MemberFactory
) -> None:
    flags = [*FAST_SERVER_FLAGS, f"--memory-budget-bytes={64 << 20}", "--max-request-bytes=200000"]
    server = members(kvorum, flags=flags).start()
    with connect(server) as db:
        db.put_many((f"long/{number}".ljust(100_000), "") for number in range(200))
        before = db.put("before", "")
        db.delete(prefix="long/")
        db.put("after", "")
    result = run_ctl(server, "history", f"--after={before - 1}")
    assert result.error.startswith(f"Revision {before + 1} is not shown")
    assert [word for word in (b"before", b"after") if word not in result.out] == []


def test_undo_and_export_handle_every_value_that_server_accepts(
    kvorum: Path, members: MemberFactory
) -> None:
    server = members(kvorum, flags=[*FAST_SERVER_FLAGS, f"--max-request-bytes={4 << 20}"]).start()
    data = {"k/large": "x" * (3 << 20)} | {f"k/{number}": "small" for number in range(40)}
    with connect(server) as db:
        db.put_many(data)
        revision = db.put("marker", "")
        db.delete(prefix="k/")
    assert run_ctl(server, "undo", "k/", f"--at={revision}", "--yes").code == 0
    assert json.loads(run_ctl(server, "export", "k/").out) == data


def test_undo_that_fails_says_how_far_it_got(kvorum: Path, members: MemberFactory) -> None:
    server = members(kvorum, flags=[*FAST_SERVER_FLAGS, "--max-request-bytes=10000"]).start()
    with connect(server) as db:
        db.put_many({f"k/{number}": "x" * 4000 for number in range(5)})
        # This fits into a put, but not into a transaction that also compares the key.
        revision = db.put("k/" + "z" * 6000, "")
        db.delete(prefix="k/")
        result = run_ctl(server, "undo", "k/", f"--at={revision}", "--yes")
        assert "request is too large. 5 of 6 keys were changed" in result.error
        assert db.count(prefix="k/") == 5


def test_make_mirror_adapts_to_limits_of_destination(kvorum: Path, members: MemberFactory) -> None:
    source = members(kvorum, flags=FAST_SERVER_FLAGS).start()
    limits = ["--max-txn-ops=4", "--max-request-bytes=10000"]
    destination = members(kvorum, flags=[*FAST_SERVER_FLAGS, *limits]).start()
    with connect(source) as db, connect(destination) as copy:
        db.put_many({f"k/{number}": "x" * 4000 for number in range(20)})
        command = RunningCommand(
            ["--endpoints", source.endpoint, "make-mirror", destination.endpoint]
        )
        try:
            wait_for(lambda: copy.count(prefix="k/") == 20, "the copy")
        finally:
            command.stop()
