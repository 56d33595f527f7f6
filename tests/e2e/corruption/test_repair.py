"""Data that the disk has changed or lost. Other members have it, and a single one says what is
missing."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from socket import create_connection
from typing import Any

import pytest

from kvorum.client import Client as Db
from kvorum.common.errors import Code, DamagedRecord, DamagedResponse
from kvorum.member.mvcc.revision import REV_KEY_LEN, rev_key
from kvorum.member.server.repair.manifest import Manifest
from tests.e2e.corruption.clusters import (
    MANY,
    agree,
    fill,
    flip,
    single_member_with_lost_record,
    value,
    write_index,
)
from tests.harness.cluster import call, start_cluster
from tests.harness.member import OURS, Member, MemberFactory
from tests.harness.rpc import (
    DELETE_RANGE,
    HASH_KV,
    MEMBER_LIST,
    PUT,
    RANGE,
    Client,
    Rpc,
    RpcFailed,
)
from tests.harness.seeds import new_random
from tests.harness.wait import wait_for
from tests.harness.wal_damage import LogFile


def test_other_members_replace_what_the_disk_has_changed(three: list[Member]) -> None:
    damaged = three[2]
    # What follows the index is read at the start, and the rest when a client needs it.
    damaged.stop()
    assert flip(damaged, value(7))
    assert flip(damaged, value(30))
    # The key of a revision, so that its record cannot be found.
    assert flip(damaged, (20).to_bytes(8, "big") + b"_" + bytes(8))
    damaged.start()
    with Client(damaged.endpoint) as client:
        for number in range(MANY):
            [found] = client.call(RANGE, key=b"k%03d" % number, serializable=True).kvs
            assert found.value == value(number)
    agree(three)


def test_a_watch_receives_what_is_repaired_meanwhile(three: list[Member]) -> None:
    damaged = three[2]
    call(damaged, PUT, key=b"last")  # a start reads the last record
    write_index(damaged)
    damaged.stop()
    for number in range(1, MANY, 2):
        assert flip(damaged, value(number))
    damaged.start()
    with Db(damaged.endpoint) as db:
        db.put("new", "")  # in memory, while the rest is on disk
        with db.watch(prefix="k", after=2) as changes:
            entries = [changes.wait(10).entry for _ in range(1, MANY)]
    assert [one.value for one in entries if one] == [value(number) for number in range(1, MANY)]
    assert b"\nkvorum_damaged_records_repaired_total 30\n" in damaged.http("/metrics")[1]
    doctor = [OURS.with_name("kvorumctl"), f"--endpoints={damaged.endpoint}", "doctor"]
    shown = subprocess.run(doctor, capture_output=True, text=True, check=False).stdout
    assert "m2's disk damages data. 30 records were repaired" in " ".join(shown.split()), shown


def zeros(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def half(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def noise(path: Path) -> None:
    """Flip a bit in each page, also in LMDB's own data."""
    data = bytearray(path.read_bytes())
    for page in range(8192, len(data), 4096):
        data[page + random.randrange(4096)] ^= 1 << random.randrange(8)
    path.write_bytes(data)


@pytest.mark.parametrize("damage", [Path.unlink, zeros, half, noise])
def test_a_lost_database_is_fetched(three: list[Member], damage: Callable[[Path], None]) -> None:
    damaged = three[2]
    damaged.stop()
    with Client(three[0].endpoint) as client:
        client.call(PUT, key=b"later", value=b"")  # so that the log is behind, too
    damage(damaged.database())
    damaged.start()
    agree(three)
    damaged.stop()
    damaged.start()
    agree(three)


def changed_value(path: Path) -> None:
    data = path.read_bytes()
    assert value(MANY - 1) in data
    path.write_bytes(data.replace(value(MANY - 1), b"!" + value(MANY - 1)[1:]))


def answers(port: int) -> bool:
    with suppress(ConnectionRefusedError), closing(create_connection(("127.0.0.1", port))):
        return True
    return False


@pytest.mark.parametrize("damage", [half, changed_value])
def test_nothing_is_taken_from_a_member_that_is_behind(
    members: MemberFactory, kvorum: Path, damage: Callable[[Path], None]
) -> None:
    late, other, damaged = made = [
        members(kvorum, name=f"m{number}", flags=["--snapshot-count=10"]) for number in range(3)
    ]
    start_cluster(made)
    late.stop()
    with Client(other.endpoint) as client:
        fill(client)
    with Client(damaged.endpoint) as client:
        client.call(RANGE, key=b"k")  # linearizable, so that all is applied
    damaged.stop()
    other.stop()
    damage(damaged.database())
    late.spawn()
    wait_for(lambda: answers(late.peer_port), "the late member")
    damaged.start()
    other.start()
    agree(made)


def last_segment(member: Member) -> Path:
    return member.wal_files()[-1]


def flipped_entry(member: Member) -> None:
    log = LogFile(last_segment(member), new_random())
    log.flip(log.entries()[30].end - 16)


def no_log(member: Member) -> None:
    for path in member.wal_files():
        path.unlink()


def short_log(member: Member) -> None:
    """Whole entries are missing at its end, as if they had never been written."""
    log = LogFile(last_segment(member), new_random())
    log.cut(log.entries()[40].start)


def other_type(member: Member) -> None:
    """The checksum does not cover the type of a record: the last entry becomes a hard state."""
    log = LogFile(last_segment(member), new_random())
    place = log.entries()[-1].start + 9
    with log.path.open("r+b") as file:
        file.seek(place)
        assert file.read(1) == b"\x02"
        log.write(place, b"\x03")


def half_a_log(member: Member) -> None:
    """Without the database, only the other members know that something is missing."""
    short_log(member)
    member.database().unlink()


def empty_log(member: Member) -> None:
    """This looks like a first start that was interrupted."""
    log = LogFile(last_segment(member), new_random())
    log.cut(log.entries()[0].start)
    member.database().unlink()


@pytest.mark.parametrize("damage", [half_a_log, empty_log])
def test_a_fetched_database_makes_up_for_lost_entries(
    three: list[Member], damage: Callable[[Member], None]
) -> None:
    damaged = three[2]
    damaged.stop()
    damage(damaged)
    damaged.start()
    agree(three)


@pytest.mark.parametrize("damage", [flipped_entry, no_log, short_log, other_type])
def test_a_member_that_has_lost_its_log_joins_again(
    three: list[Member], damage: Callable[[Member], None]
) -> None:
    """Under another id, because nobody knows what it has forgotten."""
    damaged = three[2]
    with Client(three[0].endpoint) as client:
        former = {one.ID for one in client.call(MEMBER_LIST).members}
    damaged.stop()
    damage(damaged)
    damaged.start()
    with Client(three[0].endpoint) as client:

        def is_voter() -> bool:
            members = client.call(MEMBER_LIST).members
            return len(members) == 3 and not any(one.isLearner for one in members)

        wait_for(is_voter, "three voters")
        assert len(former & {one.ID for one in client.call(MEMBER_LIST).members}) == 2
    agree(three)


def test_a_member_alone_builds_its_database_from_the_log(
    members: MemberFactory, kvorum: Path
) -> None:
    member = members(kvorum).start()
    with Client(member.endpoint) as client:
        fill(client)
    member.stop()
    noise(member.database())
    member.start()
    agree([member])


def test_a_member_alone_names_its_loss_and_serves_the_rest(
    members: MemberFactory, kvorum: Path
) -> None:
    member = single_member_with_lost_record(members(kvorum), 7)
    with Client(member.endpoint) as client:
        assert lost(client, RANGE, key=b"k007")
        # The rest is served, and the change itself does not need the former value.
        assert len(client.call(RANGE, key=b"k008", range_end=b"l").kvs) == MANY - 8
        with pytest.raises(RpcFailed, match=DamagedResponse.message):
            client.call(PUT, key=b"k007", value=b"new", prev_kv=True)
        assert client.call(RANGE, key=b"k007").kvs[0].value == b"new"
        assert client.call(DELETE_RANGE, key=b"k", range_end=b"l").deleted == MANY


def lost(client: Client, rpc: Rpc, **fields: Any) -> bool:
    reply = client.raw(rpc.path, rpc.request(**fields).SerializeToString())
    return (reply.code, reply.details) == (Code.DATA_LOSS.name, DamagedRecord.message)


def test_a_database_is_closed_if_its_receiver_leaves(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum).start()
    with Client(member.endpoint) as client:
        for number in range(30):
            found = client.call(PUT, key=b"%d" % number, value=os.urandom(1 << 20))

    def readers() -> bytes:
        lines = member.http("/metrics")[1].splitlines()
        return next(x for x in lines if x.startswith(b"etcd_mvcc_db_open_read_transactions "))

    idle = readers()
    with create_connection(("127.0.0.1", member.peer_port)) as receiver:
        receiver.sendall(
            b"GET /kvorum/database HTTP/1.1\r\nHost: localhost\r\nX-Etcd-Cluster-ID: %x\r\n\r\n"
            % found.header.cluster_id
        )
        assert receiver.recv(100).startswith(b"HTTP/1.1 200")
        wait_for(lambda: readers() != idle, "a read transaction")
    wait_for(lambda: readers() == idle, "the end of the read transaction")


def test_nobody_can_replace_a_member_that_runs(three: list[Member]) -> None:
    """Nor read anything without knowing the cluster, as a web page could try."""
    with Client(three[1].endpoint) as client:
        own = client.call(MEMBER_LIST).header.member_id
    body = json.dumps({"id": own, "peer_urls": [three[1].peer_url]})

    def ask(method: str, path: str, headers: dict[str, str]) -> tuple[int, bytes]:
        connection = HTTPConnection("127.0.0.1", three[0].peer_port, timeout=10)
        with closing(connection):
            connection.request(method, path, body if method == "POST" else None, headers)
            reply = connection.getresponse()
            return reply.status, reply.read()

    with Client(three[0].endpoint) as client:
        cluster = {"X-Etcd-Cluster-ID": f"{client.call(MEMBER_LIST).header.cluster_id:x}"}
        assert ask("POST", "/kvorum/rejoin", {})[0] == 412
        assert ask("GET", "/kvorum/database", {})[0] == 412
        assert ask("POST", "/kvorum/records", {})[0] == 412
        status, why = ask("POST", "/kvorum/rejoin", cluster)
        assert (status, b"is running" in why) == (503, True)
        assert len(client.call(MEMBER_LIST).members) == 3


@pytest.mark.parametrize(
    ("length", "revision"),
    [(REV_KEY_LEN + 2, 30), (REV_KEY_LEN, 30 ^ 1 << 56), (REV_KEY_LEN, 30 ^ 16)],
    ids=["longer", "out of order", "of another record"],
)
def test_a_record_whose_revision_has_changed_is_repaired(
    three: list[Member], length: int, revision: int
) -> None:
    """Looking up the record, or asking other members for it, would never end."""
    victim = three[2]
    victim.stop()
    Manifest(victim.data_dir / "member").update(log_is_complete=False)
    write_index(victim.start())
    with victim.database().open("r+b") as file:
        # In LMDB, the length of a key directly precedes it.
        node = REV_KEY_LEN.to_bytes(2, sys.byteorder) + rev_key(30, 0)
        changed = length.to_bytes(2, sys.byteorder) + rev_key(revision, 0)
        for found in re.finditer(re.escape(node), file.read()):
            os.pwrite(file.fileno(), changed, found.start())
    with suppress(RpcFailed):
        call(victim, HASH_KV)
    wait_for(lambda: "replaced the damaged database" in victim.log_text(), "the repair")
    agree(three)
