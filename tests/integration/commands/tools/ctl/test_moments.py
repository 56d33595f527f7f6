"""kvorumctl backup, history and undo."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from kvorum.commands.tools.ctl.history import KeyEvent, differences, lines
from kvorum.common.pb import insightpb, mvccpb
from tests.harness.binaries import Binaries
from tests.harness.member import Member, MemberFactory

from .twins import PROGRAM, QUICK_FLAGS, Printed, run_ours


def run(server: Member, *args: str, given: bytes = b"") -> Printed:
    return run_ours(["--endpoints", server.endpoint, *args], given, {})


def run_fresh(server: Member, *args: str) -> bytes:
    """What a command prints that reads an archive. The library for that does not survive a fork,
    by which `run` spares a start of Python."""
    command = [*PROGRAM, "--endpoints", server.endpoint, *args]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout


def keys(server: Member, prefix: str) -> dict[str, str]:
    found: dict[str, str] = json.loads(run(server, "export", prefix, "--leased").out)
    return found


@pytest.mark.slow
def test_undo_from_history_and_from_an_archive(
    kvorum: Path, members: MemberFactory, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}/archive"
    server = members(kvorum, flags=[*QUICK_FLAGS, f"--backup-to={url}"]).start()
    before = {"/p/a": "1", "/p/b": "2", "/p/c": "3"}
    assert run(server, "import", given=json.dumps(before | {"/q": "0"}).encode()).code == 0
    assert run(server, "backup", "now").out.endswith(
        f" has written a full backup to {url}\n".encode()
    )
    lease = run(server, "lease", "grant", "500").out.split()[1].decode()
    harm = (("put", "/p/a", "9"), ("del", "/p/b"), ("put", "/p/new", "7"), ("put", "/q", "8"))
    for words in (*harm, ("put", f"--lease={lease}", "/p/held", "6")):
        assert run(server, *words).code == 0

    shown = run(server, "history", "/p/").out.decode().splitlines()
    # What was done within a second is in one line.
    assert any(line.endswith("  deleted /p/b") for line in shown)
    named = [word.strip(",") for line in shown for word in line.split() if word[:3] == "/p/"]
    assert named == ["/p/a", "/p/b", "/p/c", "/p/a", "/p/b", "/p/new", "/p/held"]
    asked = run(server, "undo", "/p/", "--at=2")
    assert asked.code != 0
    assert "nothing was changed" in asked.error
    assert asked.out.decode().splitlines() == [
        "revert    /p/a: 9 -> 1",
        "recreate  /p/b: 2",
        "delete    /p/new: 7",
        "Skipped 1 key with a lease",
    ]
    assert run(server, "undo", "/p/", "--at=2", "--yes").code == 0
    assert keys(server, "/") == before | {"/q": "8", "/p/held": "6"}

    # What is compacted is still in the archive.
    assert run(server, "del", "--prefix", "--range", "/p/").code == 0
    assert run(server, "compaction", "9").code == 0
    assert "has been compacted" in run(server, "undo", "/p/", "--at=2", "--yes").error
    run_fresh(server, "undo", "/p/", f"--from={url}", "--at=2", "--yes")
    assert keys(server, "/p/") == before
    listed = json.loads(run(server, "backup", "list", "-w=json").out)
    assert listed["timelines"][0]["fulls"][0]["revision"] == 2
    assert b"any moment from" in run_fresh(server, "backup", "list", url)


def test_members_of_etcd_take_none(new_reference: Binaries, members: MemberFactory) -> None:
    server = members(new_reference.etcd, flags=QUICK_FLAGS).start()
    assert run(server, "put", "a", "1").code == 0
    for words in (("backup", "list"), ("undo", "a", "--at=00:00")):
        assert "etcd members" in run(server, *words).error
    assert run(server, "history", "--after=1").out == b"revision 2  wrote a\n"
    assert run(server, "put", "a", "2").code == 0
    assert run(server, "undo", "a", "--at=2", "--yes").code == 0
    assert keys(server, "a") == {"a": "1"}


def test_history_puts_together_what_belongs_together() -> None:
    def writer(revision: int, second: int, user: str) -> insightpb.Writer:
        return insightpb.Writer(revision=revision, time=second * 1000, user=user)

    events = [KeyEvent(revision, b"/p/%d" % revision, revision > 3) for revision in range(1, 8)]
    writers = {one: writer(one, 1_797_800_000, "deploy") for one in range(1, 8)}
    assert list(lines(events, writers)) == [
        "2026-12-20 20:53:20  revision 3  deploy wrote /p/1, /p/2, /p/3",
        "2026-12-20 20:53:20  revision 7  deploy deleted 4 keys: /p/4, /p/5, /p/6, ...",
    ]


@pytest.mark.parametrize("count", [0, 1, 5])
def test_differences_of_nothing(count: int) -> None:
    pairs = [mvccpb.KeyValue(key=b"%d" % number) for number in range(count)]
    assert list(differences(pairs, pairs)) == []
    assert [one.now for one in differences(pairs, [])] == [None] * count
