"""Members of both kinds start on what kvorumutl has made."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.binaries import Binaries
from tests.harness.embedded import op
from tests.harness.member import QUICK, Member, MemberFactory
from tests.harness.rpc import COMPACT, DELETE_RANGE, HASH_KV, LEASE_GRANT, PUT, RANGE, TXN, Client
from tests.harness.wait import wait_for
from tests.integration.commands.tools.utl_kit import Kvorumutl

ALL = {"key": b"\0", "range_end": b"\0"}
FLAGS = [*QUICK, "--unsafe-no-fsync", "--snapshot-count=50"]
LEASE = 0x5A4AA206751F080E


def write(client: Client) -> None:
    """More entries than a snapshot takes; leases, deletions, long values, a compaction."""
    client.call(LEASE_GRANT, ID=LEASE, TTL=5000)
    for number in range(150):
        lease = LEASE * (number % 2)
        client.call(PUT, key=b"k%03d" % (number % 40), value=b"%d" % number * 50, lease=lease)
    client.call(PUT, key=b"long", value=bytes(20_000))
    client.call(DELETE_RANGE, key=b"k010", range_end=b"k020")
    client.call(TXN, success=[op("put", key=b"t%d" % i, value=b"txn") for i in range(9)])
    client.call(COMPACT, revision=100, physical=True)
    client.call(DELETE_RANGE, key=b"k021")


def state(member: Member) -> tuple[Any, ...]:
    with Client(member.endpoint).wait_connected() as client:
        now = client.call(RANGE, **ALL)
        return now.header.revision, list(now.kvs), client.call(HASH_KV).hash


def check(member: Member, before: tuple[Any, ...]) -> None:
    """It has what was there, and goes on from there."""
    assert state(member) == before
    with Client(member.endpoint) as client:
        assert client.call(PUT, key=b"new").header.revision == before[0] + 1


@pytest.fixture
def utl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Kvorumutl:
    return Kvorumutl(tmp_path, capfd)


@pytest.mark.parametrize("kind", ["to Kvorum", "to etcd"])
def test_a_backup_is_restored_into_either(
    members: MemberFactory, kvorum: Path, reference: Binaries, utl: Kvorumutl, kind: str
) -> None:
    """The backup is a stopped member's own file; etcd 3.5 starts on the other kind."""
    source = members(kvorum, flags=FLAGS).start()
    with Client(source.endpoint).wait_connected() as client:
        write(client)
    before = state(source)
    source.stop()
    target = members(kvorum if kind == "to Kvorum" else reference.etcd, flags=QUICK)
    url = f"http://127.0.0.1:{target.peer_port}"
    done = utl(
        *("snapshot", "restore", str(source.database()), "--skip-hash-check"),
        *("--data-dir", str(target.data_dir), "--name", target.name),
        *("--initial-cluster", f"{target.name}={url}", "--initial-advertise-peer-urls", url),
        *(["--to-etcd"] if kind == "to etcd" else []),
    )
    assert (done.code, done.error) == (0, "")
    check(target.start(), before)


def test_the_way_back_to_etcd(
    members: MemberFactory, kvorum: Path, new_etcd: Path, utl: Kvorumutl
) -> None:
    """The same directory is Kvorum's, then etcd's, and then Kvorum's again."""
    member = members(kvorum, flags=FLAGS)
    before = go_back(member, utl)
    member.binary = new_etcd
    check(member.start(), before)
    before = state(member)
    member.stop()
    member.binary = kvorum
    check(member.start(), before)


def test_the_way_from_an_old_etcd_to_a_new_one(
    members: MemberFactory, kvorum: Path, reference: Binaries, new_etcd: Path, utl: Kvorumutl
) -> None:
    """The log of etcd 3.5 has entries that etcd 3.7 cannot read."""
    member = members(reference.etcd, flags=QUICK).start()
    member.stop()
    member.binary = kvorum
    member.start()
    wait_for(lambda: "saved snapshot" in member.log_text(), "a snapshot")
    member.stop()
    before = go_back(member, utl)
    member.binary = new_etcd
    check(member.start(), before)


def test_kvorum_takes_back_what_was_made_for_etcd(
    members: MemberFactory, kvorum: Path, utl: Kvorumutl
) -> None:
    member = members(kvorum, flags=FLAGS)
    before = go_back(member, utl)
    assert member.database().name == "db"
    check(member.start(), before)


def go_back(member: Member, utl: Kvorumutl) -> tuple[Any, ...]:
    """Turn a member's directory into etcd's; what it held."""
    member.start()
    with Client(member.endpoint).wait_connected() as client:
        write(client)
    before = state(member)
    member.stop()
    done = utl("migrate", "--data-dir", str(member.data_dir), "--to-etcd")
    assert (done.code, done.error) == (0, "")
    return before


def test_a_running_member_is_left_alone(
    members: MemberFactory, kvorum: Path, utl: Kvorumutl
) -> None:
    member = members(kvorum, flags=FLAGS).start()
    data_dir = str(member.data_dir)
    for command in (
        ["defrag", "--data-dir", data_dir],
        ["migrate", "--data-dir", data_dir, "--to-etcd"],
        ["hashkv", data_dir],
        ["verify", data_dir],
    ):
        done = utl(*command, "--timeout=10ms")
        assert done.code == 1
        assert "in use by another process" in done.error
    assert member.running
    assert state(member)
