"""Compares the Raft codec with the protobuf library, and with bytes from real etcd releases."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum._member.raft import codec
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._wire.pb import raftpb

# Cover all varint lengths, including values on either side of each length boundary.
uints = st.one_of(
    st.integers(0, (1 << 64) - 1),
    st.integers(0, 63).flatmap(lambda bits: st.integers((1 << bits) - 1, (1 << bits) + 1)),
)
payloads = st.binary(max_size=200) | st.integers(120, 17000).map(lambda size: b"x" * size)
member_lists = st.lists(uints, max_size=4).map(tuple)

entries = st.builds(Entry, uints, uints, st.sampled_from(EntryType), payloads)
hard_states = st.builds(HardState, uints, uints, uints)
conf_states = st.builds(
    ConfState, member_lists, member_lists, member_lists, member_lists, st.booleans()
)
metadata = st.builds(SnapshotMetadata, conf_states, uints, uints)
snapshots = st.builds(Snapshot, payloads, metadata)
single_changes = st.builds(ConfChangeSingle, st.sampled_from(ConfChangeType), uints)
changes = st.builds(ConfChange, st.sampled_from(ConfChangeType), uints, payloads, uints)
changes_v2 = st.builds(
    ConfChangeV2,
    st.sampled_from(ConfChangeTransition),
    st.lists(single_changes, max_size=3).map(tuple),
    payloads,
)


messages = st.builds(
    Message,
    st.sampled_from(MsgType),
    uints,
    uints,
    uints,
    log_term=uints,
    index=uints,
    entries=st.lists(entries, max_size=3),
    commit=uints,
    snapshot=st.none() | snapshots.filter(lambda snapshot: snapshot != Snapshot()),
    reject=st.booleans(),
    reject_hint=uints,
    context=payloads,
)


# --- conversion to protobuf messages
#
# If ``with_zeros`` is set, these functions also set the fields whose value is zero.


def to_pb_entry(entry: Entry, with_zeros: bool) -> Any:
    pb = raftpb.Entry()
    for name, value in (("Type", entry.type), ("Term", entry.term), ("Index", entry.index)):
        set_pb_field(pb, name, value, with_zeros)
    set_pb_field(pb, "Data", entry.data, False)
    return pb


def set_pb_field(pb: Any, name: str, value: Any, with_zeros: bool) -> None:
    if value or with_zeros:
        setattr(pb, name, value)


def to_pb_conf_state(state: ConfState, with_zeros: bool) -> Any:
    pb = raftpb.ConfState(
        voters=state.voters,
        learners=state.learners,
        voters_outgoing=state.voters_outgoing,
        learners_next=state.learners_next,
    )
    set_pb_field(pb, "auto_leave", state.auto_leave, with_zeros)
    return pb


def to_pb_snapshot_metadata(meta: SnapshotMetadata, with_zeros: bool) -> Any:
    pb = raftpb.SnapshotMetadata(conf_state=to_pb_conf_state(meta.conf_state, with_zeros))
    set_pb_field(pb, "index", meta.index, with_zeros)
    set_pb_field(pb, "term", meta.term, with_zeros)
    return pb


def to_pb_snapshot(snapshot: Snapshot, with_zeros: bool) -> Any:
    pb = raftpb.Snapshot(metadata=to_pb_snapshot_metadata(snapshot.metadata, with_zeros))
    set_pb_field(pb, "data", snapshot.data, False)
    return pb


def to_pb_message(m: Message, with_zeros: bool) -> Any:
    pb = raftpb.Message()
    scalars = {
        "type": m.type,
        "to": m.to,
        "from": m.from_,
        "term": m.term,
        "logTerm": m.log_term,
        "index": m.index,
        "commit": m.commit,
        "reject": m.reject,
        "rejectHint": m.reject_hint,
    }
    for name, value in scalars.items():
        set_pb_field(pb, name, value, with_zeros)
    set_pb_field(pb, "context", m.context, False)
    pb.entries.extend(to_pb_entry(entry, with_zeros) for entry in m.entries)
    if m.snapshot is not None:
        pb.snapshot.CopyFrom(to_pb_snapshot(m.snapshot, with_zeros))
    return pb


def to_pb_conf_change(cc: ConfChange, with_zeros: bool) -> Any:
    pb = raftpb.ConfChange()
    for name, value in (("id", cc.id), ("type", cc.type), ("node_id", cc.node_id)):
        set_pb_field(pb, name, value, with_zeros)
    set_pb_field(pb, "context", cc.context, False)
    return pb


def to_pb_conf_change_v2(cc: ConfChangeV2, with_zeros: bool) -> Any:
    pb = raftpb.ConfChangeV2()
    set_pb_field(pb, "transition", cc.transition, with_zeros)
    set_pb_field(pb, "context", cc.context, False)
    for single in cc.changes:
        pb_single = pb.changes.add()
        set_pb_field(pb_single, "type", single.type, with_zeros)
        set_pb_field(pb_single, "node_id", single.node_id, with_zeros)
    return pb


# --- zero-valued fields
#
# Like etcd 3.5, the encoder writes fields even if they are zero. The decoder also accepts messages
# that omit them.


def decode_conf_state(data):
    return codec.conf_state_from_proto(raftpb.ConfState.FromString(data))


@given(entries)
def test_entry_codec_matches_protobuf(entry):
    data = codec.encode_entry(entry)
    assert data == to_pb_entry(entry, with_zeros=True).SerializeToString()
    assert codec.decode_entry(data) == entry
    assert codec.decode_entry(to_pb_entry(entry, with_zeros=False).SerializeToString()) == entry


@given(hard_states)
def test_hard_state_codec_matches_protobuf(state):
    pb = raftpb.HardState(term=state.term, vote=state.vote, commit=state.commit)
    data = codec.encode_hard_state(state)
    assert data == pb.SerializeToString()
    assert codec.decode_hard_state(data) == state


@given(conf_states)
def test_conf_state_codec_matches_protobuf(state):
    data = codec.conf_state_to_proto(state).SerializeToString()
    assert data == to_pb_conf_state(state, with_zeros=True).SerializeToString()
    assert decode_conf_state(data) == state
    assert decode_conf_state(to_pb_conf_state(state, with_zeros=False).SerializeToString()) == state


def test_packed_member_lists_are_decoded():
    packed = b"\x0a\x03\x01\xac\x02" + b"\x08\x07"
    assert decode_conf_state(packed) == ConfState(voters=(1, 300, 7))


@given(snapshots)
def test_snapshot_codec_matches_protobuf(snapshot):
    data = codec.encode_snapshot(snapshot)
    assert data == to_pb_snapshot(snapshot, with_zeros=True).SerializeToString()
    assert codec.decode_snapshot(data) == snapshot
    assert (
        codec.decode_snapshot(to_pb_snapshot(snapshot, with_zeros=False).SerializeToString())
        == snapshot
    )


@given(changes)
def test_conf_change_codec_matches_protobuf(cc):
    entry_type, data = codec.encode_conf_change(cc)
    assert entry_type is EntryType.CONF_CHANGE
    assert data == to_pb_conf_change(cc, with_zeros=True).SerializeToString()
    assert codec.decode_entry_conf_change(Entry(type=entry_type, data=data)) == cc
    assert (
        codec.decode_conf_change(to_pb_conf_change(cc, with_zeros=False).SerializeToString()) == cc
    )


@given(changes_v2)
def test_conf_change_v2_codec_matches_protobuf(cc):
    entry_type, data = codec.encode_conf_change(cc)
    assert entry_type is EntryType.CONF_CHANGE_V2
    assert data == to_pb_conf_change_v2(cc, with_zeros=True).SerializeToString()
    assert codec.decode_entry_conf_change(Entry(type=entry_type, data=data)) == cc
    assert (
        codec.decode_conf_change_v2(to_pb_conf_change_v2(cc, with_zeros=False).SerializeToString())
        == cc
    )


def test_normal_entry_cannot_be_decoded_as_conf_change():
    with pytest.raises(DecodeError, match="EntryNormal is not a configuration change"):
        codec.decode_entry_conf_change(Entry())


@given(messages)
def test_message_codec_matches_protobuf(m):
    data = codec.encode_message(m)
    assert data == to_pb_message(m, with_zeros=True).SerializeToString()
    assert codec.decode_message(data) == m
    assert codec.decode_message(to_pb_message(m, with_zeros=False).SerializeToString()) == m


# --- bytes from real etcd releases


@pytest.mark.parametrize("data", ["08 00 10 02 18 02", "10 02 18 02"])
def test_empty_entries_from_etcd35_and_etcd37_are_decoded(data):
    assert codec.decode_entry(bytes.fromhex(data)) == Entry(term=2, index=2)


def test_empty_snapshot_in_etcd35_message_decodes_as_none():
    encoded = codec.encode_message(Message(MsgType.HEARTBEAT, 2, 1, 3, commit=7))
    empty = bytes.fromhex("4a 0a 12 08 0a 02 28 00 10 00 18 00")
    m = codec.decode_message(encoded + empty)
    assert m == Message(MsgType.HEARTBEAT, 2, 1, 3, commit=7)
    assert m.snapshot is None


def test_unknown_fields_are_skipped():
    unknown = b"\xa0\x06\x01" + b"\xaa\x06\x02hi" + b"\xa9\x06" + bytes(8) + b"\xad\x06" + bytes(4)
    entry = Entry(5, 6, data=b"x")
    assert codec.decode_entry(codec.encode_entry(entry) + unknown) == entry
    m = Message(MsgType.APP, 1, 2, 3, entries=[entry])
    assert codec.decode_message(unknown + codec.encode_message(m)) == m


def test_entry_header_cache_is_bounded():
    for term in range(1000):
        entry = Entry(term, 1 << 20, data=b"x")
        assert codec.encode_entry(entry) == to_pb_entry(entry, with_zeros=True).SerializeToString()
    assert len(codec._entry_headers) <= codec._MAX_CACHED_ENTRY_HEADERS


@settings(max_examples=10)
@given(st.lists(st.tuples(uints, uints), min_size=1))
def test_message_caches_are_bounded(pairs):
    for to, from_ in pairs:
        m = Message(MsgType.APP_RESP, to, from_, 7)
        assert codec.decode_message(codec.encode_message(m)) == m
    for to in range(1 << 63, (1 << 63) + 1000):
        m = Message(MsgType.APP_RESP, to, to + 5, 7)
        assert codec.decode_message(codec.encode_message(m)) == m
    assert len(codec._message_headers) <= codec._MAX_CACHED_MESSAGE_PARTS
    assert len(codec._member_ids) <= codec._MAX_CACHED_MESSAGE_PARTS


# --- fast path for consecutive entries


@given(entries, st.binary(max_size=3))
def test_entry_is_decoded_from_part_of_a_buffer(entry, padding):
    raw = codec.encode_entry(entry)
    buf = padding + raw + padding
    start, end = len(padding), len(padding) + len(raw)
    assert codec.decode_entry(buf, start, end) == entry


# --- corrupt input


@given(messages, st.data())
def test_corrupt_message_raises_only_decode_error(m, data):
    raw = bytearray(codec.encode_message(m))
    offset = data.draw(st.integers(0, len(raw) - 1))
    raw[offset] = data.draw(st.integers(0, 255))
    with suppress(DecodeError):
        codec.decode_message(bytes(raw[: data.draw(st.integers(0, len(raw)))]))


@pytest.mark.parametrize(
    ("decode", "data", "error_text"),
    [
        (codec.decode_entry, b"\x22\x05abc", "truncated entry"),
        (codec.decode_entry, b"\x10", "bad varint"),
        (codec.decode_entry, b"\x10" + b"\x80" * 10, "bad varint"),
        (codec.decode_entry, b"\x08\x03", "EntryType has no value 3"),
        (codec.decode_entry, b"\x0b", "wire type 3 is not supported"),
        (codec.decode_entry, b"\x00", "field number 0"),
        (codec.decode_entry, b"\x29\x00", "truncated field"),
        (codec.decode_message, b"\x08\x18", "MsgType has no value 24"),
        (codec.decode_message, b"\x3a\x05\x08", "truncated message"),
        (codec.decode_conf_change, b"\x10\x04", "ConfChangeType has no value 4"),
        (codec.decode_conf_change, b"\x10" + b"\xff" * 9 + b"\x01", "has no value -1"),
        (codec.decode_snapshot, b"\x0a\x05abc", "invalid Snapshot"),
        (codec.decode_conf_change_v2, b"\x08\x03", "ConfChangeTransition has no value 3"),
    ],
)
def test_decode_error_describes_problem(decode, data, error_text):
    with pytest.raises(DecodeError, match=error_text):
        decode(data)


def test_etcd_local_storage_fields_are_ignored():
    m = Message(MsgType.APP_RESP, index=5)
    sent = to_pb_message(m, with_zeros=False)
    sent.responses.append(to_pb_message(m, with_zeros=False))
    sent.vote = 7
    assert codec.decode_message(sent.SerializeToString()) == m
