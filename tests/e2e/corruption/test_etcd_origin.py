"""Repairs of members that have come from etcd, or are on their way back to it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvorum.common.pb import etcdserverpb as pb
from tests.e2e.corruption.clusters import (
    MANY,
    agree,
    fill,
    filled_cluster,
    flip,
    key,
    refusal,
    run_advice,
    value,
    write_index,
)
from tests.harness.binaries import Binaries
from tests.harness.cluster import call
from tests.harness.forked import run_tool
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import (
    COMPACT,
    DELETE_RANGE,
    DOWNGRADE,
    PUT,
    RANGE,
    STATUS,
    TXN,
    Client,
    RpcFailed,
)
from tests.harness.wait import wait_for


def restore_for_etcd(source: Member, member: Member) -> None:
    """Give etcd only a database. Unlike that of a restore, its new log then looks complete."""
    backup = str(source.folder / "backup.db")
    save = ["kvorumctl", f"--endpoints={source.endpoint}", "snapshot", "save", backup]
    restore = ["kvorumutl", "snapshot", "restore", backup, f"--data-dir={member.data_dir}"]
    restore += [
        f"--name={member.name}",
        f"--initial-cluster={member.name}={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    ]
    assert run_tool(save, {}).code == run_tool([*restore, "--to-etcd"], {}).code == 0
    restored = member.data_dir.rename(member.folder / "restored")
    member.start().stop()
    shutil.copy(restored / "member/snap/db", member.snap_dir())


def test_the_database_of_etcd_is_not_converted_twice(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    [member] = filled_cluster([members(reference.etcd)])
    member.stop()
    member.binary = kvorum
    member.flags.append("--snapshot-count=10")
    with Client(member.start().endpoint) as client:
        for number in range(MANY, 2 * MANY):
            client.call(PUT, key=key(number))
    member.stop()
    member.database().unlink()
    agree([member.start()], 2 * MANY)


def test_a_rebuild_that_lacks_the_data_of_etcd_is_undone(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    """Nothing in etcd's directory says that it was restored."""
    [source], member = filled_cluster([members(kvorum)]), members(reference.etcd)
    restore_for_etcd(source, member)
    member.start().stop()
    member.binary = kvorum
    write_index(member.start())
    assert flip(member, value(7))
    with pytest.raises(RpcFailed):
        call(member, RANGE, key=key(7))
    run_advice(refusal(member))
    assert "undid a rebuild" in member.log_text()
    agree([member.start()], MANY - 1)


def create_if_missing(member: Member, content: bytes) -> None:
    put = pb.RequestOp(request_put=pb.PutRequest(key=key(0), value=content))
    call(member, TXN, compare=[pb.Compare(key=key(0), target="CREATE")], success=[put])


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_a_rebuild_with_the_right_revision_but_other_values_is_undone(
    members: MemberFactory, kvorum: Path, reference: Binaries, is_overwritten: bool
) -> None:
    """Without the backup's key, a transaction that had no effect takes its place."""
    source, member = members(kvorum).start(), members(reference.etcd)
    create_if_missing(source, b"original")
    restore_for_etcd(source, member)
    create_if_missing(member.start(), b"never written")
    if is_overwritten:
        call(member, PUT, key=key(0))
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.database().unlink()
    member.spawn()
    assert "restore a backup" in refusal(member)


def test_a_rebuild_reproduces_what_etcd_has_compacted(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    [member] = filled_cluster([members(reference.etcd)])
    call(member, PUT, key=key(1))
    deleted = call(member, DELETE_RANGE, key=key(2))
    call(member, COMPACT, revision=deleted.header.revision, physical=True)
    call(member, PUT, key=key(1), value=b"again")
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.database().unlink()
    agree([member.start()], MANY - 1)


def test_a_member_is_replaced_during_a_downgrade(three: list[Member]) -> None:
    wait_for(lambda: call(three[0], STATUS).storageVersion == "3.7.0", "the cluster's version")
    call(three[0], DOWNGRADE, action="ENABLE", version="3.6")
    victim = three[2]
    victim.stop()
    shutil.rmtree(victim.wal_files()[0].parent)
    victim.start(timeout=60)
    agree(three)


def test_a_log_that_ends_before_the_takeover_is_not_replayed(
    members: MemberFactory, kvorum: Path, reference: Binaries
) -> None:
    """The rebuild would only be found wrong, and undone, after new writes have reached that
    index."""
    member = members(reference.etcd).start()
    older = member.wal_files()[0].read_bytes()
    with Client(member.endpoint) as client:
        fill(client)
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.wal_files()[0].write_bytes(older)
    member.database().unlink()
    member.spawn()
    assert "To continue, restore a backup" in refusal(member)
