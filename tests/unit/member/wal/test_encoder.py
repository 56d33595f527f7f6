"""Tests that check the WAL encoder against an independent parser."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.raft.types import ConfState, Entry, EntryType, HardState
from kvorum._member.wal.encoder import Encoder, WriteBatch
from kvorum._member.wal.record import encode_frame
from kvorum._member.wal.snapshot_record import SnapshotRecord
from kvorum._wire.pb import raftpb
from tests.unit.member.wal import reference_wal_parser

SaveCall = tuple[HardState | None, list[Entry]]


def make_entries(first: int, count: int, term: int = 1, size: int = 30) -> list[Entry]:
    return [Entry(term, first + i, EntryType.NORMAL, bytes([i % 251]) * size) for i in range(count)]


def assemble_segments(header: bytes, batches: list[WriteBatch]) -> list[bytes]:
    """Return the contents of the segments after the batches are written in order."""
    segments = [header]
    for batch in batches:
        assert (batch.sequence, batch.offset) == (len(segments) - 1, len(segments[-1]))
        data = b"".join(batch.chunks)
        assert len(data) == batch.size
        segments[-1] += data
        if batch.cut is not None:
            assert batch.cut.size == len(segments[-1])
            segments.append(batch.cut.header)
    return segments


@st.composite
def draw_save_calls(draw: st.DrawFn) -> list[SaveCall]:
    """Generate a sequence of save calls like those that Raft makes. Entry indexes increase, except
    when a new leader overwrites entries."""
    last = term = 0
    calls: list[SaveCall] = []
    for _ in range(draw(st.integers(0, 8))):
        term += draw(st.integers(0, 2))
        first = max(1, last + 1 - draw(st.integers(0, 3)))
        data = draw(st.lists(st.binary(max_size=200), max_size=6))
        kinds = st.sampled_from(EntryType)
        entries = [Entry(term, first + i, draw(kinds), payload) for i, payload in enumerate(data)]
        last = entries[-1].index if entries else last
        state = HardState(term, draw(st.integers(0, (1 << 64) - 1)), draw(st.integers(0, last)))
        calls.append((draw(st.none() | st.just(state)), entries))
    return calls


@given(draw_save_calls(), st.sampled_from([100, 700, 1_000_000]))
def test_encoded_wal_is_readable_by_reference_parser(
    tmp_path_factory: pytest.TempPathFactory, calls: list[SaveCall], segment_size: int
) -> None:
    directory = tmp_path_factory.mktemp("wal")
    encoder = Encoder(b"meta", segment_size=segment_size)
    header = encoder.encode_segment_header()
    batches = [encoder.encode(state, entries) for state, entries in calls]
    segments = assemble_segments(header, batches)
    names = [f"{0:016x}-{0:016x}.wal"]
    names += [str(batch.cut.name) for batch in batches if batch.cut is not None]
    for name, content in zip(names, segments, strict=True):
        (directory / name).write_bytes(content)
    assert [len(segment) >= segment_size for segment in segments[:-1]] == [True] * (
        len(segments) - 1
    )
    records = [
        r
        for r in reference_wal_parser.parse_and_verify_wal(directory)
        if r.kind == reference_wal_parser.ENTRY_TYPE
    ]
    expected = [
        raftpb.Entry(Type=int(e.type), Term=e.term, Index=e.index, Data=e.data)
        for _, entries in calls
        for e in entries
    ]
    decoded = [raftpb.Entry.FromString(r.data or b"") for r in records]
    assert [(e.Type, e.Term, e.Index, e.Data) for e in decoded] == [
        (e.Type, e.Term, e.Index, e.Data) for e in expected
    ]


@pytest.mark.interpreted_only
def test_checksums_use_minimal_varint_encoding(tmp_path: Path) -> None:
    """Most checksums are encoded in five bytes, so the test needs many entries to come across the
    shorter encodings."""
    encoder = Encoder(b"meta")
    path = tmp_path / f"{0:016x}-{0:016x}.wal"
    path.write_bytes(
        encoder.encode_segment_header()
        + b"".join(encoder.encode(None, make_entries(1, 3000)).chunks)
    )
    records = reference_wal_parser.parse_segment(path)
    reference_wal_parser.parse_and_verify_wal(tmp_path)
    short = [record for record in records if record.crc < 1 << 28]
    assert len(short) > 100
    content = path.read_bytes()
    for record in records:
        frame = content[record.offset : record.end]
        assert frame == encode_frame(record.kind, record.crc, record.data)


@pytest.mark.parametrize(
    ("state", "sync"),
    [
        pytest.param(HardState(4, 7, 100), False, id="nothing changed"),
        pytest.param(HardState(4, 7, 101), False, id="commit only"),
        pytest.param(HardState(5, 7, 100), True, id="term"),
        pytest.param(HardState(4, 8, 100), True, id="vote"),
        pytest.param(HardState(), False, id="empty"),
    ],
)
def test_only_term_or_vote_change_requires_hard_state_sync(state: HardState, sync: bool) -> None:
    encoder = Encoder(b"", state=HardState(4, 7, 100))
    assert encoder.encode(state, []).sync is sync


def test_empty_hard_state_is_ignored() -> None:
    encoder = Encoder(b"", state=HardState(4, 7, 100))
    batch = encoder.encode(HardState(), [])
    assert (batch.size, batch.chunks) == (0, [])
    assert encoder.state == HardState(4, 7, 100)


def test_segment_is_cut_after_batch_that_fills_it() -> None:
    encoder = Encoder(b"m", segment_size=1000)
    encoder.encode_segment_header()
    batch = encoder.encode(HardState(3, 1, 9), make_entries(5, 100))
    assert batch.cut is not None
    assert batch.cut.size == batch.offset + batch.size > 1000
    assert str(batch.cut.name) == f"{1:016x}-{105:016x}.wal"
    assert batch.last_index == 104
    next_batch = encoder.encode(None, make_entries(105, 1))
    assert (next_batch.sequence, next_batch.offset) == (1, len(batch.cut.header))


def test_new_segment_repeats_hard_state_unless_empty(tmp_path: Path) -> None:
    for state, kinds in ((HardState(3, 1, 9), [4, 1, 3]), (HardState(), [4, 1])):
        encoder = Encoder(b"m", segment_size=1, state=state)
        cut = encoder.encode(None, make_entries(1, 1)).cut
        assert cut is not None
        (tmp_path / "header").write_bytes(cut.header)
        records = reference_wal_parser.parse_segment(tmp_path / "header")
        assert [record.kind for record in records] == kinds


def test_snapshot_ahead_of_log_advances_last_index() -> None:
    encoder = Encoder(b"m", last_index=10)
    batch = encoder.encode_snapshot(SnapshotRecord(500, 4, ConfState((1, 2))))
    assert (batch.sync, batch.last_index, batch.cut) == (True, 500, None)
    assert encoder.encode_snapshot(SnapshotRecord(400, 4, ConfState((1, 2)))).last_index == 500


def test_snapshot_record_round_trips() -> None:
    conf = ConfState((1, 1 << 63), (4,), (5,), (6,), True)
    record = SnapshotRecord(7, 3, conf)
    assert SnapshotRecord.decode(record.encode()) == record
    assert SnapshotRecord().encode() == bytes.fromhex("08001000")
    assert SnapshotRecord.decode(b"") == SnapshotRecord()
    with pytest.raises(ValueError, match="not a snapshot record"):
        SnapshotRecord.decode(b"\x08")
