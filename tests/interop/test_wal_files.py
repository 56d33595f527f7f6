"""Kvorum reads WAL files written by etcd, and etcd reads those written by Kvorum."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from google_crc32c import extend

from harness.grpc_client import DELETE_RANGE, LEASE_GRANT, PUT, RANGE, GrpcClient
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries
from harness.wal_frames import read_wal_snapshot_records
from kvorum._member.raft.types import Entry, EntryType, HardState
from kvorum._member.wal.encoder import Encoder
from kvorum._member.wal.errors import SegmentLockedError
from kvorum._member.wal.log import open_log
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import raftpb
from tests.unit.member.wal import reference_wal_parser

FLAGS = [*FAST_ELECTION_FLAGS, "--unsafe-no-fsync"]
VALUE_SIZE_BYTES = 1_000_000
VALUE_COUNT = 66
"""Enough values to fill a 64 MB segment and start a second one."""


@contextmanager
def run_member(member: MemberProcess) -> Iterator[GrpcClient]:
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        yield client
    member.stop()


@pytest.fixture(scope="module")
def etcd_data_dir(module_members: MemberFactory, etcd35: EtcdBinaries) -> Path:
    """An etcd data directory with puts, a delete, a lease, snapshots and two WAL segments."""
    member = module_members(etcd35.etcd, flags=["--snapshot-count=50", *FLAGS])
    with run_member(member) as client:
        for i in range(60):
            client.call(PUT, key=b"small%d" % i, value=b"v%d" % i)
        for i in range(VALUE_COUNT):
            client.call(PUT, key=b"large", value=b"%d" % i + bytes(VALUE_SIZE_BYTES))
        client.call(LEASE_GRANT, TTL=1000)
        client.call(DELETE_RANGE, key=b"small1", range_end=b"small2")
        client.call(PUT, key=b"last", value=b"one")
    return member.data_dir


def decode_entries(
    records: list[reference_wal_parser.ParsedRecord], after: int = 0
) -> list[raftpb.Entry]:
    entries: list[raftpb.Entry] = []
    for record in records:
        if record.kind == reference_wal_parser.ENTRY_TYPE:
            entry = raftpb.Entry.FromString(record.data or b"")
            del entries[max(0, entry.Index - 1) :]
            entries.append(entry)
    return entries[after:]


def test_layout_checker_accepts_etcd_wal_with_two_segments(etcd_data_dir: Path) -> None:
    directory = etcd_data_dir / "member" / "wal"
    records = reference_wal_parser.parse_and_verify_wal(directory, extend)
    segments = sorted(directory.glob("*.wal"))
    assert len(segments) == 2
    assert 64_000_000 <= segments[0].stat().st_size < 64_000_000 + 2 * VALUE_SIZE_BYTES
    assert segments[1].stat().st_size == 64_000_000
    kinds = [record.kind for record in reference_wal_parser.parse_segment(segments[1])[:4]]
    assert kinds == [
        reference_wal_parser.CRC_TYPE,
        reference_wal_parser.METADATA_TYPE,
        reference_wal_parser.STATE_TYPE,
        reference_wal_parser.ENTRY_TYPE,
    ]
    assert len(decode_entries(records)) > VALUE_COUNT + 60


def test_reader_agrees_with_layout_checker(etcd_data_dir: Path) -> None:
    directory = etcd_data_dir / "member" / "wal"
    records = reference_wal_parser.parse_and_verify_wal(directory, extend)
    result = read_log(directory)
    assert result.metadata == records[1].data
    assert pb.Metadata.FromString(result.metadata).NodeID
    last = [record.data for record in records if record.kind == reference_wal_parser.STATE_TYPE][-1]
    state = raftpb.HardState.FromString(last or b"")
    assert result.hard_state == HardState(state.term, state.vote, state.commit)
    expected = decode_entries(records)
    assert [(e.term, e.index, int(e.type), e.data) for e in result.entries] == [
        (e.Term, e.Index, e.Type, e.Data) for e in expected
    ]


def test_snapshot_records_match_snapshot_files(etcd_data_dir: Path) -> None:
    recorded = read_wal_snapshot_records(etcd_data_dir / "member" / "wal")
    files = {path.name for path in (etcd_data_dir / "member" / "snap").glob("*.snap")}
    assert {
        f"{snapshot.term:016x}-{snapshot.index:016x}.snap" for snapshot in recorded[1:]
    } == files
    assert len(files) >= 2
    latest = find_latest_snapshot(etcd_data_dir / "member" / "wal")
    assert (latest.term, latest.index) == (recorded[-1].term, recorded[-1].index)
    member = pb.Metadata.FromString(read_log(etcd_data_dir / "member" / "wal").metadata).NodeID
    assert all(snapshot.conf_state.voters == [member] for snapshot in recorded[1:])


def test_encoder_reproduces_etcd_wal_bytes(etcd_data_dir: Path) -> None:
    """Decoding and re-encoding a segment written by etcd gives the same bytes."""
    directory = etcd_data_dir / "member" / "wal"
    first = min(directory.glob("*.wal"))
    written = first.read_bytes()
    rebuilt = bytearray()
    crc = 0
    for record in reference_wal_parser.parse_segment(first):
        if record.kind == reference_wal_parser.ENTRY_TYPE:
            encoder = Encoder(b"", crc=crc, offset=len(rebuilt))
            entry = raftpb.Entry.FromString(record.data or b"")
            kvorum_entry = Entry(entry.Term, entry.Index, EntryType(entry.Type), entry.Data)
            rebuilt += b"".join(encoder.encode(None, [kvorum_entry]).chunks)
        elif record.kind == reference_wal_parser.STATE_TYPE:
            encoder = Encoder(b"", crc=crc, offset=len(rebuilt))
            state = raftpb.HardState.FromString(record.data or b"")
            hard_state = HardState(state.term, state.vote, state.commit)
            rebuilt += b"".join(encoder.encode(hard_state, []).chunks)
        else:
            rebuilt += written[record.offset : record.end]
        crc = record.crc
    assert rebuilt == written[: len(rebuilt)]
    assert not written[len(rebuilt) :].strip(b"\0")


def encode_raft_put(key: bytes, value: bytes, request_id: int) -> bytes:
    request = pb.InternalRaftRequest(put=pb.PutRequest(key=key, value=value))
    request.header.ID = request_id
    return request.SerializeToString()


@pytest.fixture(scope="module")
def small_data_dir(module_members: MemberFactory, etcd35: EtcdBinaries) -> Path:
    member = module_members(etcd35.etcd, flags=FLAGS)
    with run_member(member) as client:
        for i in range(60):
            client.call(PUT, key=b"key%d" % i, value=bytes([1 + i]) * 700)
    data = member.data_dir
    # Delete the database, so that every entry has to be replayed from the log.
    for path in (data / "member" / "snap").iterdir():
        path.unlink()
    tail = max((data / "member" / "wal").glob("*.wal"))
    os.truncate(tail, reference_wal_parser.parse_segment(tail)[-1].end + 8192)
    return data


def test_etcd_applies_entries_appended_by_kvorum(
    small_data_dir: Path, members: MemberFactory, etcd35: EtcdBinaries
) -> None:
    """Kvorum appends enough committed put requests to start a new WAL segment, and etcd then starts
    from the resulting log."""
    member = members(etcd35.etcd, flags=FLAGS)
    shutil.copytree(small_data_dir, member.data_dir)
    directory = member.wal_dir()
    log, before = open_log(directory, unsafe_no_fsync=True)
    last = before.entries[-1]
    term, vote, _ = before.hard_state
    index = last.index
    for i in range(VALUE_COUNT):
        index += 1
        request = encode_raft_put(b"ours%d" % i, bytes([i]) * VALUE_SIZE_BYTES, 1000 + i)
        entries = [Entry(last.term, index, EntryType.NORMAL, request)]
        log.write(log.encode(HardState(term, vote, index), entries))
    log.close()
    assert len(list(directory.glob("*.wal"))) == 2
    reference_wal_parser.parse_and_verify_wal(directory, extend)
    with run_member(member) as client:
        for key, value in (
            (b"key59", bytes([60]) * 700),
            (b"ours0", bytes(VALUE_SIZE_BYTES)),
            (b"ours%d" % (VALUE_COUNT - 1), bytes([VALUE_COUNT - 1]) * VALUE_SIZE_BYTES),
        ):
            assert client.call(RANGE, key=key).kvs[0].value == value
        client.call(PUT, key=b"after", value=b"both")
    reference_wal_parser.parse_and_verify_wal(directory, extend)
    new = read_log(directory).entries[index:]
    assert any(b"after" in entry.data for entry in new)


# File locks. These tests use a small log, so that the server starts quickly.


def test_etcd_and_kvorum_respect_each_others_wal_locks(
    small_data_dir: Path, members: MemberFactory, etcd35: EtcdBinaries
) -> None:
    member = members(etcd35.etcd, flags=FLAGS)
    shutil.copytree(small_data_dir, member.data_dir)
    directory = member.wal_dir()
    with run_member(member):
        with pytest.raises(SegmentLockedError, match="locked by another process"):
            open_log(directory)
        assert read_log(directory).entries
    log, _ = open_log(directory)
    member.clear_log()
    member.spawn()
    assert member.wait_exit() != 0
    assert "file already locked" in member.log_text()
    log.close()
