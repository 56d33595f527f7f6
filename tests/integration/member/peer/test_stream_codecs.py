"""Tests for the two stream codecs: round trips, wire format, limits and arbitrary chunking."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.peer import message_codec, msgapp_codec
from kvorum._member.peer.frame_decoder import FrameDecoder
from kvorum._member.peer.message_codec import MessageDecoder, MessageEncoder, encode_framed_message
from kvorum._member.peer.msgapp_codec import (
    MAX_ENTRIES,
    EncodedEntriesCache,
    MsgAppDecoder,
    MsgAppEncoder,
)
from kvorum._member.raft import codec
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import Entry, EntryType, Message, MsgType

LOCAL_ID, SENDER_ID = 0x8E9E05C52164694D, 0x1A2B3C

uints = st.integers(0, (1 << 64) - 1) | st.integers(0, 300)
payloads = st.binary(max_size=40) | st.integers(100, 17000).map(lambda size: b"x" * size)


@st.composite
def draw_append_sequence(draw: Any) -> list[Message]:
    """Generate a sequence of append messages from a leader.

    Most are consecutive, but some go back to an earlier index or start a new term.
    """
    term, index, sequence = draw(st.integers(1, 3)), draw(st.integers(0, 1 << 20)), []
    for _ in range(draw(st.integers(0, 6))):
        log_term = draw(st.sampled_from([term, term, term, max(1, term - 1)]))
        kinds = st.sampled_from([EntryType.NORMAL] * 4 + [EntryType.CONF_CHANGE])
        data = draw(st.lists(st.tuples(kinds, payloads), max_size=4))
        entries = [
            Entry(term, index + n, kind, payload) for n, (kind, payload) in enumerate(data, 1)
        ]
        sequence.append(
            Message(
                MsgType.APP,
                LOCAL_ID,
                SENDER_ID,
                term,
                log_term=log_term,
                index=index,
                entries=entries,
                commit=draw(uints),
            )
        )
        step = draw(st.sampled_from(["on", "on", "on", "back", "term"]))
        if step == "on":
            index += len(entries)
        elif step == "back":
            index = draw(st.integers(0, index))
        else:
            term += 1
    return sequence


messages = st.builds(
    Message,
    st.sampled_from(MsgType),
    st.integers(1, (1 << 64) - 1),
    uints,
    uints,
    log_term=uints,
    index=uints,
    commit=uints,
    reject=st.booleans(),
    context=payloads,
    entries=st.lists(st.builds(Entry, uints, uints, st.sampled_from(EntryType), payloads)),
)


def encode_messages(encoder: MessageEncoder | MsgAppEncoder, sent: list[Message]) -> bytes:
    out: list[bytes] = []
    size = sum(encoder.encode(message, out) for message in sent)
    data = b"".join(out)
    assert size == len(data)
    return data


def decode_in_chunks(decoder: FrameDecoder, raw: bytes, offsets: list[int]) -> list[Message]:
    decoded: list[Message] = []
    for offset, end in zip([0, *offsets], [*offsets, len(raw)], strict=True):
        decoded += decoder.feed(raw[offset:end])
    return decoded


def draw_split_offsets(data: st.DataObject, raw: bytes) -> list[int]:
    return sorted(data.draw(st.lists(st.integers(0, len(raw)), max_size=8)))


def interleave_heartbeats(parts: list[bytes], heartbeat: bytes, data: st.DataObject) -> bytes:
    return b"".join(part + heartbeat * data.draw(st.integers(0, 2)) for part in [b"", *parts])


# --- round trips


@given(st.lists(messages, max_size=5), st.data())
def test_messages_round_trip_with_any_chunking(sent: list[Message], data: st.DataObject) -> None:
    parts = [encode_messages(MessageEncoder(), [message]) for message in sent]
    raw = interleave_heartbeats(parts, message_codec.LINK_HEARTBEAT, data)
    assert decode_in_chunks(MessageDecoder(), raw, draw_split_offsets(data, raw)) == sent


@given(draw_append_sequence(), st.data())
def test_appends_round_trip_with_any_chunking(sent: list[Message], data: st.DataObject) -> None:
    encoder = MsgAppEncoder(EncodedEntriesCache())
    parts = [encode_messages(encoder, [message]) for message in sent]
    raw = interleave_heartbeats(parts, msgapp_codec.LINK_HEARTBEAT, data)
    decoder = MsgAppDecoder(LOCAL_ID, SENDER_ID)
    assert decode_in_chunks(decoder, raw, draw_split_offsets(data, raw)) == sent


@given(draw_append_sequence())
def test_shared_entry_cache_does_not_change_encoding(sent: list[Message]) -> None:
    runs = EncodedEntriesCache()
    first, second = MsgAppEncoder(runs), MsgAppEncoder(runs)
    for message in sent:
        assert encode_messages(first, [message]) == encode_messages(second, [message])
    runs.clear()
    assert encode_messages(MsgAppEncoder(EncodedEntriesCache()), sent) == encode_messages(
        MsgAppEncoder(runs), sent
    )


def make_append(index: int, *data: bytes, term: int = 1, commit: int = 0) -> Message:
    entries = [Entry(term, index + n, data=payload) for n, payload in enumerate(data, 1)]
    return Message(
        MsgType.APP,
        LOCAL_ID,
        SENDER_ID,
        term,
        log_term=term,
        index=index,
        entries=entries,
        commit=commit,
    )


@pytest.mark.interpreted_only
def test_entries_are_encoded_once_for_all_followers(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 0
    encode = codec.encode_entry

    def encode_and_count(entry: Entry) -> bytes:
        nonlocal count
        count += 1
        return encode(entry)

    first, second = make_append(5, b"a", b"b"), make_append(5)
    second.entries = list(first.entries)
    start = make_append(5)
    encoders = [MsgAppEncoder(runs := EncodedEntriesCache()), MsgAppEncoder(runs)]
    for encoder in encoders:
        encode_messages(encoder, [start])
    monkeypatch.setattr(codec, "encode_entry", encode_and_count)
    assert encode_messages(encoders[0], [first]) == encode_messages(encoders[1], [second])
    assert count == 2


# --- wire format


def test_consecutive_append_uses_compact_encoding() -> None:
    """Fields implied by the previous append are omitted. The test checks the exact bytes."""
    encoder = MsgAppEncoder(EncodedEntriesCache())
    first, second, third = (
        make_append(0, b"x"),
        make_append(1, b"y", b"z", commit=1),
        make_append(3, commit=3),
    )
    encode_uint64 = lambda value: value.to_bytes(8, "big")  # noqa: E731
    full = codec.encode_message(first)
    assert encode_messages(encoder, [first]) == b"\x02" + encode_uint64(len(full)) + full
    y, z = (codec.encode_entry(entry) for entry in second.entries)
    assert encode_messages(encoder, [second]) == b"".join(
        (
            b"\x01",
            encode_uint64(2),
            encode_uint64(len(y)),
            y,
            encode_uint64(len(z)),
            z,
            encode_uint64(1),
        )
    )
    assert encode_messages(encoder, [third]) == b"\x01" + encode_uint64(0) + encode_uint64(3)


@pytest.mark.parametrize(
    "message",
    [
        make_append(4, b"x"),
        make_append(2, b"x", term=2),
        Message(MsgType.APP, LOCAL_ID, SENDER_ID, 2, log_term=1, index=2, entries=[Entry(2, 3)]),
    ],
    ids=["another index", "another term", "across terms"],
)
def test_non_consecutive_append_is_encoded_in_full(message: Message) -> None:
    encoder = MsgAppEncoder(EncodedEntriesCache())
    encode_messages(encoder, [make_append(0, b"a", b"b")])
    assert encode_messages(encoder, [message])[:1] == b"\x02"
    last_entry = message.entries[-1]
    assert (
        encode_messages(encoder, [make_append(last_entry.index, b"y", term=message.term)])[:1]
        == b"\x01"
    )


def test_etcd_35_link_heartbeat_is_skipped() -> None:
    """etcd 3.5 encodes every field of its link heartbeat, including an empty snapshot field."""
    old_heartbeat = bytes.fromhex("0808100018002000280030004000 4a06 12040a0010001800 50005800")
    raw = len(old_heartbeat).to_bytes(8, "big") + old_heartbeat
    assert MessageDecoder().feed(raw + message_codec.LINK_HEARTBEAT) == []
    heartbeat = Message(
        MsgType.HEARTBEAT, LOCAL_ID, SENDER_ID, 3, commit=9, context=b"\1\0\0\0\0\0\0\0"
    )
    assert MessageDecoder().feed(raw + encode_framed_message(heartbeat)) == [heartbeat]


# --- malformed input


def encode_uint64(value: int) -> bytes:
    return value.to_bytes(8, "big")


@pytest.mark.parametrize(
    ("decoder", "raw", "error"),
    [
        (MessageDecoder(), encode_uint64(1 << 40), "announces"),
        (MessageDecoder(limit=10), encode_uint64(11), "11 bytes, but the limit is 10"),
        (MessageDecoder(), encode_uint64(2) + b"\xff\xff", "bad varint"),
        (MsgAppDecoder(1, 2), b"\x03", "unknown frame type 3"),
        (MsgAppDecoder(1, 2), b"\x07" + encode_uint64(5), "unknown frame type 7"),
        (MsgAppDecoder(1, 2), b"\x02" + encode_uint64(1 << 40), "announces"),
        (MsgAppDecoder(1, 2), b"\x01" + encode_uint64(MAX_ENTRIES + 1), "an append has"),
        (MsgAppDecoder(1, 2), b"\x01" + encode_uint64((1 << 64) - 1), "an append has"),
        (MsgAppDecoder(1, 2), b"\x01" + encode_uint64(1) + encode_uint64(1 << 63), "announces"),
        (
            MsgAppDecoder(1, 2),
            b"\x01" + encode_uint64(1) + encode_uint64(1) + b"\x10",
            "bad varint",
        ),
        (
            MsgAppDecoder(1, 2),
            b"\x02" + encode_uint64(2) + b"\x08\x08",
            "MsgHeartbeat on the msgapp",
        ),
        (
            MsgAppDecoder(1, 2, limit=10),
            b"\x01" + encode_uint64(3) + (encode_uint64(4) + b"\x10\1\x18\1") * 3,
            "4 bytes, but the limit is 2",
        ),
    ],
)
def test_malformed_frame_raises_descriptive_error(
    decoder: FrameDecoder, raw: bytes, error: str
) -> None:
    with pytest.raises(DecodeError, match=error):
        decoder.feed(raw)


@given(st.booleans(), st.binary(max_size=100))
def test_random_bytes_are_rejected_or_buffered(is_message_stream: bool, junk: bytes) -> None:
    decoder = MessageDecoder(1000) if is_message_stream else MsgAppDecoder(1, 2, 1000)
    with suppress(DecodeError):
        decoder.feed(junk)


def test_large_message_in_small_chunks_is_not_copied_repeatedly() -> None:
    """Chunks are buffered until the message is complete, and only then joined."""
    big = Message(MsgType.PROP, LOCAL_ID, SENDER_ID, entries=[Entry(data=b"x" * (1 << 22))])
    raw = encode_framed_message(big)
    decoder = MessageDecoder()
    joins = 0
    for offset in range(0, len(raw), 1000):
        buffered = len(decoder._chunks)
        decoded = decoder.feed(raw[offset : offset + 1000])
        joins += len(decoder._chunks) <= buffered
    assert decoded == [big]
    assert joins <= 3
