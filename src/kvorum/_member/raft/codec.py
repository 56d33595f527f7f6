"""Encodes raft's values as etcd's ``raftpb``, for the network and the disk, and decodes them.

The encoders write the same bytes as etcd 3.5: numbers are always included, even if they are 0; data
and context only if they are not empty. The decoders accept the output of etcd 3.5 to 3.7. Unknown
enumeration values are errors, because such a message could not be handled correctly.

Entries and messages are handled here, because protobuf would take three to six times as long. Rare
values are left to it.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, TypeVar, cast

from google.protobuf import message as protobuf

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.protobuf_wire import encode_bytes_field, iter_fields, read_varint
from kvorum._member.raft.types import (
    AnyConfChange,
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
from kvorum._wire.pb.varint import MAX_VARINT_BYTES, encode_varint, encode_varint_prefix

_E = TypeVar("_E", bound=IntEnum)
_M = TypeVar("_M", bound=protobuf.Message)

_ENTRY_TYPES: Final = tuple(EntryType)
_MSG_TYPES: Final = tuple(MsgType)
_CHANGE_TYPES: Final = tuple(ConfChangeType)
_TRANSITIONS: Final = tuple(ConfChangeTransition)


def _decode_enum(members: tuple[_E, ...], value: int) -> _E:
    if not 0 <= value < len(members):
        raise DecodeError(f"{type(members[0]).__name__} has no value {value}")
    return members[value]


def _parse(message_type: type[_M], buf: bytes) -> _M:
    try:
        return message_type.FromString(buf)
    except protobuf.DecodeError:
        raise DecodeError(f"invalid {message_type.__name__}") from None


# --- entries: the hot path


# An entry starts with these fields, each a tag and a varint, followed by its data:
#
#     08 type   10 term   18 index   22 length
#
# Consecutive entries usually differ only in the lower 14 bits of the index, which are the first two
# bytes of its varint. These two bytes come from a table, and the bytes around them from a cache.

# The maximum sizes of the caches below. Without a limit, peers could fill them with different keys.
_MAX_CACHED_ENTRY_HEADERS: Final = 64
_MAX_CACHED_MESSAGE_PARTS: Final = 256


class _EncodedEntryHeaderCache(dict[tuple[int, int, int], tuple[bytes, bytes]]):
    """The bytes that consecutive entries have in common, by (type, term, index >> 14).

    Each value contains the bytes before and after the two bytes with the lower index bits. Only a
    few keys are in use at a time, so a full cache is simply cleared.
    """

    def __missing__(self, key: tuple[int, int, int]) -> tuple[bytes, bytes]:
        kind, term, high = key
        if len(self) >= _MAX_CACHED_ENTRY_HEADERS:
            self.clear()
        header = b"\x08" + encode_varint(kind) + b"\x10" + encode_varint(term) + b"\x18"
        self[key] = value = (header, encode_varint(high))
        return value


_entry_headers: Final = _EncodedEntryHeaderCache()


def encode_entry(entry: Entry) -> bytes:
    """Encode an entry as ``raftpb.Entry``, without ``Entry.local``."""
    index = entry.index
    # An index below 2**14 has a varint of only one or two bytes.
    if index < 1 << 14:
        header = b"\x08%c\x10%b\x18%b" % (
            entry.type,
            encode_varint(entry.term),
            encode_varint(index),
        )
    else:
        prefix, suffix = _entry_headers[entry.type, entry.term, index >> 14]
        header = prefix + encode_varint_prefix(index) + suffix
    data = entry.data
    if not data:
        return header
    return b"%b\x22%b%b" % (header, encode_varint(len(data)), data)


def decode_entry(buf: bytes, start: int = 0, end: int | None = None) -> Entry:
    """Decode the entry in ``buf[start:end]``. Raises DecodeError."""
    return _parse_entry(buf, start, len(buf) if end is None else end)


def _parse_entry(buf: bytes, pos: int, end: int) -> Entry:
    kind = term = index = 0
    data = b""
    while pos < end:
        tag = buf[pos]
        # 0x22 is the data; 0x08, 0x10 and 0x18 are the type, term and index.
        if tag == 0x22:
            length, start = read_varint(buf, pos + 1, end)
            pos = start + length
            if pos > end:
                raise DecodeError("truncated entry")
            data = buf[start:pos]
        elif tag in _ENTRY_VARINT_TAGS:
            # Type and term usually take one byte.
            value = buf[pos + 1] if pos + 1 < end else 0x80
            pos += 2
            if value >= 0x80:
                value, pos = read_varint(buf, pos - 1, end)
            if tag == 0x18:
                index = value
            elif tag == 0x10:
                term = value
            else:
                kind = value
        else:
            # An unknown field, which a later version of etcd may have added.
            _, _, _, pos = next(iter_fields(buf, pos, end))
    if kind >= len(_ENTRY_TYPES):
        raise DecodeError(f"EntryType has no value {kind}")
    return Entry(term, index, _ENTRY_TYPES[kind], data)  # type: ignore[arg-type]  # hot


_ENTRY_VARINT_TAGS: Final = frozenset({0x08, 0x10, 0x18})


# --- states and snapshots


def encode_hard_state(state: HardState) -> bytes:
    return b"\x08%b\x10%b\x18%b" % (
        encode_varint(state.term),
        encode_varint(state.vote),
        encode_varint(state.commit),
    )


def decode_hard_state(buf: bytes) -> HardState:
    """Decode a hard state. Raises DecodeError."""
    state = _parse(raftpb.HardState, buf)
    return HardState(Term(state.term), MemberID(state.vote), Index(state.commit))


def conf_state_to_proto(state: ConfState) -> raftpb.ConfState:
    return raftpb.ConfState(
        voters=state.voters,
        learners=state.learners,
        voters_outgoing=state.voters_outgoing,
        learners_next=state.learners_next,
        auto_leave=state.auto_leave,
    )


def conf_state_from_proto(state: raftpb.ConfState) -> ConfState:
    return ConfState(
        tuple(map(MemberID, state.voters)),
        tuple(map(MemberID, state.learners)),
        tuple(map(MemberID, state.voters_outgoing)),
        tuple(map(MemberID, state.learners_next)),
        state.auto_leave,
    )


def encode_snapshot(snapshot: Snapshot) -> bytes:
    meta = snapshot.metadata
    metadata = raftpb.SnapshotMetadata(
        conf_state=conf_state_to_proto(meta.conf_state), index=meta.index, term=meta.term
    )
    return raftpb.Snapshot(data=snapshot.data or None, metadata=metadata).SerializeToString()


def decode_snapshot(buf: bytes) -> Snapshot:
    """Decode a snapshot. Raises DecodeError."""
    snapshot = _parse(raftpb.Snapshot, buf)
    meta = snapshot.metadata
    conf_state = conf_state_from_proto(meta.conf_state)
    return Snapshot(snapshot.data, SnapshotMetadata(conf_state, Index(meta.index), Term(meta.term)))


# --- configuration changes


def encode_conf_change(cc: AnyConfChange | None) -> tuple[EntryType, bytes]:
    """Return the type and data of the entry that proposes ``cc``.

    None proposes to leave a joint configuration. It is encoded as empty data, so that no size limit
    can reject it.
    """
    if cc is None:
        return EntryType.CONF_CHANGE_V2, b""
    context = cc.context or None
    if isinstance(cc, ConfChange):
        kind = cast("raftpb.ConfChangeType.ValueType", cc.type)
        change = raftpb.ConfChange(id=cc.id, type=kind, node_id=cc.node_id, context=context)
        return EntryType.CONF_CHANGE, change.SerializeToString()
    transition = cast("raftpb.ConfChangeTransition.ValueType", cc.transition)
    message = raftpb.ConfChangeV2(transition=transition, context=context)
    for single in cc.changes:
        message.changes.add(type=single.type, node_id=single.node_id)
    return EntryType.CONF_CHANGE_V2, message.SerializeToString()


def decode_entry_conf_change(entry: Entry) -> AnyConfChange:
    """Decode the configuration change that ``entry`` proposes. Raises DecodeError."""
    if entry.type is EntryType.CONF_CHANGE:
        return decode_conf_change(entry.data)
    if entry.type is EntryType.CONF_CHANGE_V2:
        return decode_conf_change_v2(entry.data)
    raise DecodeError(f"{entry.type} is not a configuration change")


def decode_conf_change(buf: bytes) -> ConfChange:
    """Decode a configuration change in the older format. Raises DecodeError."""
    change = _parse(raftpb.ConfChange, buf)
    kind = _decode_enum(_CHANGE_TYPES, change.type)
    return ConfChange(kind, MemberID(change.node_id), change.context, change.id)


def decode_conf_change_v2(buf: bytes) -> ConfChangeV2:
    """Decode a configuration change. Raises DecodeError."""
    message = _parse(raftpb.ConfChangeV2, buf)
    changes = tuple(
        ConfChangeSingle(_decode_enum(_CHANGE_TYPES, single.type), MemberID(single.node_id))
        for single in message.changes
    )
    return ConfChangeV2(_decode_enum(_TRANSITIONS, message.transition), changes, message.context)


# --- messages


class _EncodedMessageHeaderCache(dict[tuple[int, int, int, int, int], bytes]):
    """The encoded first fields of messages, by (type, to, from, term, log_term).

    During normal operation, a cluster uses only about a dozen combinations.
    """

    def __missing__(self, key: tuple[int, int, int, int, int]) -> bytes:
        if len(self) >= _MAX_CACHED_MESSAGE_PARTS:
            self.clear()
        self[key] = value = b"\x08%b\x10%b\x18%b\x20%b\x28%b\x30" % tuple(map(encode_varint, key))
        return value


_message_headers: Final = _EncodedMessageHeaderCache()


def encode_message(m: Message) -> bytes:
    """Encode ``m`` as ``raftpb.Message``, to be sent to a peer."""
    out = [
        _message_headers[m.type, m.to, m.from_, m.term, m.log_term],
        encode_varint(m.index),
    ]
    for entry in m.entries:
        data = encode_entry(entry)
        out += (b"\x3a", encode_varint(len(data)), data)
    out.append(b"\x40" + encode_varint(m.commit))
    if m.snapshot is not None:
        out.append(encode_bytes_field(9, encode_snapshot(m.snapshot)))
    out.append(b"\x50%c\x58%b" % (m.reject, encode_varint(m.reject_hint)))
    if m.context:
        out.append(encode_bytes_field(12, m.context))
    return b"".join(out)


# The varint fields of a message, by tag.
_INT_FIELDS: Final = {
    0x20: "term",
    0x28: "log_term",
    0x30: "index",
    0x40: "commit",
    0x58: "reject_hint",
}
_ID_FIELDS: Final = {0x10: "to", 0x18: "from_"}
_TYPE_TAG: Final = 0x08
_ENTRIES_TAG: Final = 0x3A


class _DecodedMemberIDCache(dict[bytes, tuple[int, int]]):
    """Decoded member IDs with the length of their varint, by the next ten bytes of the message.

    IDs are random, so their varints take nine or ten bytes. Decoding them would take as long as the
    rest of a short message.
    """

    def __missing__(self, key: bytes) -> tuple[int, int]:
        if len(self) >= _MAX_CACHED_MESSAGE_PARTS:
            self.clear()
        self[key] = value = read_varint(key, 0, len(key))
        return value


_member_ids: Final = _DecodedMemberIDCache()


def decode_message(buf: bytes, start: int = 0, end: int | None = None) -> Message:
    """Decode the message in ``buf[start:end]``. Raises DecodeError.

    etcd 3.5 includes an empty snapshot in every message, which is decoded as None.
    """
    pos = start
    end = len(buf) if end is None else end
    m = Message(MsgType.HUP)
    entries: list[Entry] = []
    while pos < end:
        tag = buf[pos]
        name = _INT_FIELDS.get(tag)
        if name is not None:
            value, pos = read_varint(buf, pos + 1, end)
            setattr(m, name, value)
        elif tag == _TYPE_TAG:
            value, pos = read_varint(buf, pos + 1, end)
            m.type = _decode_enum(_MSG_TYPES, value)
        elif tag in _ID_FIELDS:
            value, pos = _read_member_id(buf, pos + 1, end)
            setattr(m, _ID_FIELDS[tag], value)
        elif tag == _ENTRIES_TAG:
            length, field_start = read_varint(buf, pos + 1, end)
            pos = field_start + length
            if pos > end:
                raise DecodeError("truncated message")
            entries.append(_parse_entry(buf, field_start, pos))
        else:
            number, value, field_start, pos = next(iter_fields(buf, pos, end))
            _set_rare_field(m, number, value, buf[field_start:pos])
    m.entries = entries
    return m


def _read_member_id(buf: bytes, pos: int, end: int) -> tuple[int, int]:
    """Return the member ID at ``pos``, and the position after it."""
    # The cache key is ten bytes long, but fewer bytes remain in the message.
    if pos + MAX_VARINT_BYTES > end:
        return read_varint(buf, pos, end)
    value, length = _member_ids[buf[pos : pos + MAX_VARINT_BYTES]]
    return value, pos + length


def _set_rare_field(m: Message, number: int, value: int, content: bytes) -> None:
    """Set a field that few messages contain, or ignore an unknown one."""
    if number == 9:
        snapshot = decode_snapshot(content)
        m.snapshot = None if snapshot == _EMPTY_SNAPSHOT else snapshot
    elif number == 10:
        m.reject = bool(value)
    elif number == 12:
        m.context = content


_EMPTY_SNAPSHOT: Final = Snapshot()
