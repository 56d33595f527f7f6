"""Tests for the kvorumctl commands ``backup``, ``history`` and ``undo``."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries
from kvorum._cli.ctl.history import KeyHistoryEvent, format_history
from kvorum._cli.ctl.undo import diff_key_values
from kvorum._wire.pb import insightpb, mvccpb
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    KVORUMCTL_COMMAND,
    CommandResult,
    run_kvorumctl,
)


def run_ctl(server: MemberProcess, *args: str, stdin: bytes = b"") -> CommandResult:
    return run_kvorumctl(["--endpoints", server.endpoint, *args], stdin, {})


def run_ctl_in_new_interpreter(server: MemberProcess, *args: str) -> bytes:
    """Run kvorumctl in a new interpreter, and return its output.

    Use this for commands that read a backup archive. `run_ctl` forks to save startup time, but the
    object store library is not fork-safe.
    """
    command = [*KVORUMCTL_COMMAND, "--endpoints", server.endpoint, *args]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout


def export_keys(server: MemberProcess, prefix: str) -> dict[str, str]:
    exported: dict[str, str] = json.loads(run_ctl(server, "export", prefix, "--leased").out)
    return exported


@pytest.mark.slow
def test_undo_restores_from_history_and_from_archive(
    kvorum: Path, members: MemberFactory, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}/archive"
    server = members(kvorum, flags=[*FAST_SERVER_FLAGS, f"--backup-to={url}"]).start()
    before = {"/p/a": "1", "/p/b": "2", "/p/c": "3"}
    assert run_ctl(server, "import", stdin=json.dumps(before | {"/q": "0"}).encode()).code == 0
    assert run_ctl(server, "backup", "now").out.endswith(
        f" has written a full backup to {url}\n".encode()
    )
    lease = run_ctl(server, "lease", "grant", "500").out.split()[1].decode()
    changes = (("put", "/p/a", "9"), ("del", "/p/b"), ("put", "/p/new", "7"), ("put", "/q", "8"))
    for args in (*changes, ("put", f"--lease={lease}", "/p/held", "6")):
        assert run_ctl(server, *args).code == 0

    output = run_ctl(server, "history", "/p/").out.decode().splitlines()
    # Changes made within the same second are grouped on one line.
    assert any(line.endswith("  deleted /p/b") for line in output)
    listed_keys = [word.strip(",") for line in output for word in line.split() if word[:3] == "/p/"]
    assert listed_keys == ["/p/a", "/p/b", "/p/c", "/p/a", "/p/b", "/p/new", "/p/held"]
    preview = run_ctl(server, "undo", "/p/", "--at=2")
    assert preview.code != 0
    assert "nothing was changed" in preview.error
    assert preview.out.decode().splitlines() == [
        "revert    /p/a: 9 -> 1",
        "recreate  /p/b: 2",
        "delete    /p/new: 7",
        "Skipped 1 key with a lease or a TTL: /p/held. To include them, add --leased",
    ]
    assert run_ctl(server, "undo", "/p/", "--at=2", "--yes").code == 0
    assert export_keys(server, "/") == before | {"/q": "8", "/p/held": "6"}

    # Compacted revisions are still available in the archive.
    assert run_ctl(server, "del", "--prefix", "--range", "/p/").code == 0
    assert run_ctl(server, "compaction", "9").code == 0
    assert "has been compacted" in run_ctl(server, "undo", "/p/", "--at=2", "--yes").error
    run_ctl_in_new_interpreter(server, "undo", "/p/", f"--from={url}", "--at=2", "--yes")
    assert export_keys(server, "/p/") == before
    listing = json.loads(run_ctl(server, "backup", "list", "-w=json").out)
    assert listing["timelines"][0]["fulls"][0]["revision"] == 2
    assert b"any moment from" in run_ctl_in_new_interpreter(server, "backup", "list", url)


def test_etcd_supports_undo_by_revision_but_not_backups(
    etcd37: EtcdBinaries, members: MemberFactory
) -> None:
    server = members(etcd37.etcd, flags=FAST_SERVER_FLAGS).start()
    assert run_ctl(server, "put", "a", "1").code == 0
    for args in (("backup", "list"), ("undo", "a", "--at=00:00")):
        assert "etcd members" in run_ctl(server, *args).error
    assert run_ctl(server, "history", "--after=1").out == b"revision 2  wrote a\n"
    assert run_ctl(server, "put", "a", "2").code == 0
    assert run_ctl(server, "undo", "a", "--at=2", "--yes").code == 0
    assert export_keys(server, "a") == {"a": "1"}


@pytest.mark.realtime
def test_undo_fails_if_it_skips_everything(kvorum: Path, members: MemberFactory) -> None:
    server = members(kvorum, flags=FAST_SERVER_FLAGS).start()
    lease = run_ctl(server, "lease", "grant", "500").out.split()[1].decode()
    for args in (("put", f"--lease={lease}", "a", "1"), ("del", "a")):
        assert run_ctl(server, *args).code == 0
    skipped = run_ctl(server, "undo", "a", "--at=2", "--yes")
    assert (skipped.code, export_keys(server, "a")) == (1, {})
    assert skipped.out.startswith(b"Skipped 1 key with a lease or a TTL: a.")
    assert b"never expire" in run_ctl(server, "undo", "a", "--at=2", "--yes", "--leased").out
    assert export_keys(server, "a") == {"a": "1"}
    assert run_ctl(server, "undo", "a", "--at=2").out.startswith(b"Nothing to undo")
    unquoted = run_ctl(server, "undo", "a", "--at", "2026-12-20", "10:42:00", "--yes")
    assert "quotes around a date with a time" in unquoted.error


@pytest.mark.parametrize(("old", "new", "differs"), [(7, 9, False), (7, 0, False), (0, 9, True)])
def test_lease_is_a_difference_only_if_key_had_none(old: int, new: int, differs: bool) -> None:
    """A service that has restarted must keep its lease."""
    pairs = ([mvccpb.KeyValue(key=b"service", lease=lease)] for lease in (old, new))
    assert bool(list(diff_key_values(*pairs))) == differs


def test_history_groups_related_changes() -> None:
    def make_writer(revision: int, second: int, user: str) -> insightpb.Writer:
        return insightpb.Writer(revision=revision, time=second * 1000, user=user)

    events = [
        KeyHistoryEvent(revision, b"/p/%d" % revision, revision > 3) for revision in range(1, 8)
    ]
    writers = {revision: make_writer(revision, 1_797_800_000, "deploy") for revision in range(1, 8)}
    assert list(format_history(events, writers)) == [
        "2026-12-20 20:53:20  revision 3  deploy wrote /p/1, /p/2, /p/3",
        "2026-12-20 20:53:20  revision 7  deploy deleted 4 keys: /p/4, /p/5, /p/6, ...",
    ]


@pytest.mark.parametrize("count", [0, 1, 5])
def test_diff_handles_identical_and_empty_inputs(count: int) -> None:
    pairs = [mvccpb.KeyValue(key=b"%d" % number) for number in range(count)]
    assert list(diff_key_values(pairs, pairs)) == []
    assert [difference.current for difference in diff_key_values(pairs, [])] == [None] * count
