"""A restore raises the revision with a record that has no key. No reader may take it for one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.forkserver import run_cli_tool
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV
from kvorum import Client
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.blocking_insight_client import call_insight

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

KEYS = [b"a:1", b"a:2"]


def run(*words: object) -> str:
    result = run_cli_tool(list(map(str, words)), BASE_ENV)
    assert result.code == 0, result.stderr
    return result.stdout


def restore(member: MemberProcess, snapshot: Path) -> None:
    run("kvorumctl", "--endpoints", member.endpoint, "snapshot", "save", snapshot)
    member.stop()
    member.data_dir.rename(snapshot.with_suffix(".old"))
    run(
        *("kvorumutl", "snapshot", "restore", snapshot, "--data-dir", member.data_dir),
        *("--name", member.name, "--initial-cluster", f"{member.name}={member.peer_url}"),
        *("--initial-advertise-peer-urls", member.peer_url),
        *("--bump-revision=1000", "--mark-compacted"),
    )
    member.start()


def check_readers(member: MemberProcess, snapshot: Path) -> None:
    def get_counted_space() -> pb.SpaceResponse | None:
        space = call_insight(member, "Space", pb.SpaceRequest(), pb.SpaceResponse)
        return space if space.counted else None

    space = wait_for(get_counted_space, "the keys to be counted")
    assert max(size.keys for size in space.prefixes) == len(KEYS)
    assert all(size.prefix for size in (*space.prefixes, *space.largest))
    for order in pb.TreeRequest.Order.values():
        tree = call_insight(member, "Tree", pb.TreeRequest(order=order), pb.TreeResponse)
        assert [(node.name, node.keys) for node in tree.nodes] == [(b"a:", len(KEYS))]
        assert tree.keys == len(KEYS)
    assert not call_insight(member, "Versions", pb.VersionsRequest(), pb.VersionsResponse).versions
    assert b"\netcd_debugging_mvcc_keys_total 2" in member.http_get("/metrics")[1]

    ctl = ("kvorumctl", "--endpoints", member.endpoint)
    listing = json.loads(run(*ctl, "get", "", "--prefix", "-w", "json"))
    assert listing["count"] == len(listing["kvs"]) == len(KEYS)
    assert run(*ctl, "export", "").count("value") == len(KEYS)
    run(*ctl, "snapshot", "save", snapshot)
    status = json.loads(run("kvorumutl", "snapshot", "status", snapshot, "-w", "json"))
    assert status["totalKey"] == len(KEYS)


def test_no_reader_shows_or_counts_the_record(members: MemberFactory, tmp_path: Path) -> None:
    member = members(KVORUM_BINARY).start()
    with Client(member.endpoint) as db:
        for key in KEYS:
            db.put(key, "value")
    for name in ("first.db", "second.db"):
        restore(member, tmp_path / name)
        check_readers(member, tmp_path / "check.db")
    with Client(member.endpoint) as db:
        revision = db.put(KEYS[0], "value")
    ctl = ("kvorumctl", "--endpoints", member.endpoint)
    # The restore's own revision is the oldest that a watch or an undo can start from.
    with Client(member.endpoint) as db, db.watch(prefix="", after=revision - 2) as watch:
        assert next(iter(watch)).revision == revision
    run(*ctl, "undo", "", "--at", revision - 1, "--yes")
    run(*ctl, "compaction", revision, "--physical")
    member.stop()
    check_readers(member.start(), tmp_path / "check.db")
