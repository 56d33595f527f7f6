"""Logs that etcd wrote and we read, and that we wrote and etcd reads."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from google_crc32c import extend

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import raftpb
from kvorum.member.raft.types import Entry, EntryType, HardState
from kvorum.member.wal.encoder import Encoder
from kvorum.member.wal.errors import SegmentLocked
from kvorum.member.wal.log import open_log
from kvorum.member.wal.reading import latest_snapshot, read_log
from tests.harness.binaries import Binaries
from tests.harness.member import QUICK, Member, MemberFactory
from tests.harness.rpc import DELETE_RANGE, LEASE_GRANT, PUT, RANGE, Client
from tests.harness.walfile import recorded_snapshots
from tests.unit.member.wal import wal_layout

FLAGS = [*QUICK, "--unsafe-no-fsync"]
VALUE = 1_000_000
VALUES = 66
"""Enough for one cut at 64 MB."""


@contextmanager
def running(member: Member) -> Iterator[Client]:
    member.start()
    with Client(member.endpoint).wait_connected() as client:
        yield client
    member.stop()


@pytest.fixture(scope="module")
def go_data(module_members: MemberFactory, reference: Binaries) -> Path:
    """The data of a real server: small and large puts, a delete, a lease, snapshots, one cut."""
    member = module_members(reference.etcd, flags=["--snapshot-count=50", *FLAGS])
    with running(member) as client:
        for i in range(60):
            client.call(PUT, key=b"small%d" % i, value=b"v%d" % i)
        for i in range(VALUES):
            client.call(PUT, key=b"large", value=b"%d" % i + bytes(VALUE))
        client.call(LEASE_GRANT, TTL=1000)
        client.call(DELETE_RANGE, key=b"small1", range_end=b"small2")
        client.call(PUT, key=b"last", value=b"one")
    return member.data_dir


def entries_by_layout(records: list[wal_layout.LaidOut], after: int = 0) -> list[raftpb.Entry]:
    found: list[raftpb.Entry] = []
    for record in records:
        if record.kind == wal_layout.ENTRY:
            entry = raftpb.Entry.FromString(record.data or b"")
            del found[max(0, entry.Index - 1) :]
            found.append(entry)
    return found[after:]


def test_the_layout_holds_for_a_real_log_over_a_cut(go_data: Path) -> None:
    directory = go_data / "member" / "wal"
    records = wal_layout.check_log(directory, extend)
    segments = sorted(directory.glob("*.wal"))
    assert len(segments) == 2
    assert 64_000_000 <= segments[0].stat().st_size < 64_000_000 + 2 * VALUE
    assert segments[1].stat().st_size == 64_000_000
    kinds = [record.kind for record in wal_layout.segment_records(segments[1])[:4]]
    assert kinds == [wal_layout.CRC, wal_layout.METADATA, wal_layout.STATE, wal_layout.ENTRY]
    assert len(entries_by_layout(records)) > VALUES + 60


def test_our_reader_sees_what_the_layout_says(go_data: Path) -> None:
    directory = go_data / "member" / "wal"
    records = wal_layout.check_log(directory, extend)
    result = read_log(directory)
    assert result.metadata == records[1].data
    assert pb.Metadata.FromString(result.metadata).NodeID
    last = [record.data for record in records if record.kind == wal_layout.STATE][-1]
    state = raftpb.HardState.FromString(last or b"")
    assert result.hard_state == HardState(state.term, state.vote, state.commit)
    theirs = entries_by_layout(records)
    assert [(e.term, e.index, int(e.type), e.data) for e in result.entries] == [
        (e.Term, e.Index, e.Type, e.Data) for e in theirs
    ]


def test_the_recorded_snapshots_have_their_files(go_data: Path) -> None:
    recorded = recorded_snapshots(go_data / "member" / "wal")
    files = {path.name for path in (go_data / "member" / "snap").glob("*.snap")}
    assert {f"{each.term:016x}-{each.index:016x}.snap" for each in recorded[1:]} == files
    assert len(files) >= 2
    latest = latest_snapshot(go_data / "member" / "wal")
    assert (latest.term, latest.index) == (recorded[-1].term, recorded[-1].index)
    member = pb.Metadata.FromString(read_log(go_data / "member" / "wal").metadata).NodeID
    assert all(each.conf_state.voters == [member] for each in recorded[1:])


def test_the_bytes_of_a_real_log_are_ours(go_data: Path) -> None:
    """What etcd wrote, decoded and encoded by us, is the same file."""
    directory = go_data / "member" / "wal"
    first = min(directory.glob("*.wal"))
    written = first.read_bytes()
    rebuilt = bytearray()
    crc = 0
    for record in wal_layout.segment_records(first):
        if record.kind == wal_layout.ENTRY:
            encoder = Encoder(b"", crc=crc, offset=len(rebuilt))
            entry = raftpb.Entry.FromString(record.data or b"")
            ours = Entry(entry.Term, entry.Index, EntryType(entry.Type), entry.Data)
            rebuilt += b"".join(encoder.encode(None, [ours]).chunks)
        elif record.kind == wal_layout.STATE:
            encoder = Encoder(b"", crc=crc, offset=len(rebuilt))
            state = raftpb.HardState.FromString(record.data or b"")
            ours_state = HardState(state.term, state.vote, state.commit)
            rebuilt += b"".join(encoder.encode(ours_state, []).chunks)
        else:
            rebuilt += written[record.offset : record.end]
        crc = record.crc
    assert rebuilt == written[: len(rebuilt)]
    assert not written[len(rebuilt) :].strip(b"\0")


def internal_put(key: bytes, value: bytes, number: int) -> bytes:
    request = pb.InternalRaftRequest(put=pb.PutRequest(key=key, value=value))
    request.header.ID = number
    return request.SerializeToString()


@pytest.fixture(scope="module")
def small_data(module_members: MemberFactory, reference: Binaries) -> Path:
    member = module_members(reference.etcd, flags=FLAGS)
    with running(member) as client:
        for i in range(60):
            client.call(PUT, key=b"key%d" % i, value=bytes([1 + i]) * 700)
    data = member.data_dir
    # Applied entries are in the database already; without it the log alone must tell them.
    for path in (data / "member" / "snap").iterdir():
        path.unlink()
    tail = max((data / "member" / "wal").glob("*.wal"))
    os.truncate(tail, wal_layout.segment_records(tail)[-1].end + 8192)
    return data


def test_etcd_goes_on_where_we_wrote(
    small_data: Path, members: MemberFactory, reference: Binaries
) -> None:
    """We open its log, add committed puts over a cut, and it applies them and goes on."""
    member = members(reference.etcd, flags=FLAGS)
    shutil.copytree(small_data, member.data_dir)
    directory = member.wal_dir()
    log, before = open_log(directory, unsafe_no_fsync=True)
    last = before.entries[-1]
    term, vote, _ = before.hard_state
    index = last.index
    for i in range(VALUES):
        index += 1
        request = internal_put(b"ours%d" % i, bytes([i]) * VALUE, 1000 + i)
        entries = [Entry(last.term, index, EntryType.NORMAL, request)]
        log.write(log.encode(HardState(term, vote, index), entries))
    log.close()
    assert len(list(directory.glob("*.wal"))) == 2
    wal_layout.check_log(directory, extend)
    with running(member) as client:
        for key, value in (
            (b"key59", bytes([60]) * 700),
            (b"ours0", bytes(VALUE)),
            (b"ours%d" % (VALUES - 1), bytes([VALUES - 1]) * VALUE),
        ):
            assert client.call(RANGE, key=key).kvs[0].value == value
        client.call(PUT, key=b"after", value=b"both")
    wal_layout.check_log(directory, extend)
    new = read_log(directory).entries[index:]
    assert any(b"after" in entry.data for entry in new)


# What each makes of damage. The log is small so that the server starts fast.


def test_each_sees_the_locks_of_the_other(
    small_data: Path, members: MemberFactory, reference: Binaries
) -> None:
    member = members(reference.etcd, flags=FLAGS)
    shutil.copytree(small_data, member.data_dir)
    directory = member.wal_dir()
    with running(member):
        with pytest.raises(SegmentLocked, match="locked by another process"):
            open_log(directory)
        assert read_log(directory).entries
    log, _ = open_log(directory)
    member.clear_log()
    member.spawn()
    assert member.wait_exit() != 0
    assert "file already locked" in member.log_text()
    log.close()
