"""Encodes raft's values as etcd's ``raftpb``, for the network and the disk, and decodes them.

The encoders write the same bytes as etcd 3.5: numbers are always included, even if they are 0; data
and context only if they are not empty. The decoders accept the output of etcd 3.5 to 3.7. Unknown
enumeration values are errors, because such a message could not be handled correctly.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, TypeVar

from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.errors import DecodeError
from kvorum.member.raft.protobuf_wire import (
    encode_bytes_field,
    encode_uint_field,
    iter_fields,
    read_repeated_uints,
    read_varint,
)
from kvorum.member.raft.types import (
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
from kvorum.pb.varint import MAX_VARINT_BYTES, encode_varint, encode_varint_prefix

_E = TypeVar("_E", bound=IntEnum)

_ENTRY_TYPES: Final = tuple(EntryType)
_MSG_TYPES: Final = tuple(MsgType)
_CHANGE_TYPES: Final = tuple(ConfChangeType)
_TRANSITIONS: Final = tuple(ConfChangeTransition)


def _decode_enum(members: tuple[_E, ...], value: int) -> _E:
    if value >= len(members):
        raise DecodeError(f"{type(members[0]).__name__} has no value {value}")
    return members[value]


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


def decode_expected_entry(buf: bytes, start: int, end: int, term: int, index: int) -> Entry:
    """Decode the entry in ``buf[start:end]``, which is probably a normal entry of ``term`` and
    ``index``.

    The first fields are only compared with the expected ones, which is faster than parsing them.
    Any other entry is parsed as in ``decode_entry``. Raises DecodeError.
    """
    if index < 1 << 14:
        header = b"\x08\x00\x10%b\x18%b\x22" % (encode_varint(term), encode_varint(index))
    else:
        prefix, suffix = _entry_headers[0, term, index >> 14]
        header = prefix + encode_varint_prefix(index) + suffix + b"\x22"
    if start < end and buf[start] == 0x10:  # etcd 3.7 omits the type if it is 0
        header = header[2:]
    pos = start + len(header)
    if pos + 1 < end and buf.startswith(header, start):
        length = buf[pos]
        pos += 1
        if length >= 0x80:
            high = buf[pos]
            # If the length takes three bytes or more, it becomes -1, so the entry is parsed below.
            length = length & 0x7F | high << 7 if high < 0x80 else -1
            pos += 1
        if pos + length == end:
            return Entry(term, index, EntryType.NORMAL, buf[pos:end])  # type: ignore[arg-type]
    return _parse_entry(buf, start, end)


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
    values = {number: value for number, value, _, _ in iter_fields(buf, 0, len(buf))}
    return HardState(Term(values.get(1, 0)), MemberID(values.get(2, 0)), Index(values.get(3, 0)))


def encode_conf_state(state: ConfState) -> bytes:
    out = [
        encode_uint_field(number, member)
        for number, members in enumerate(_get_member_lists(state), 1)
        for member in members
    ]
    out.append(encode_uint_field(5, state.auto_leave))
    return b"".join(out)


def _get_member_lists(state: ConfState) -> tuple[Sequence[MemberID], ...]:
    return state.voters, state.learners, state.voters_outgoing, state.learners_next


def decode_conf_state(buf: bytes) -> ConfState:
    """Decode the configuration in a snapshot. Raises DecodeError."""
    members: dict[int, list[MemberID]] = {1: [], 2: [], 3: [], 4: []}
    auto_leave = False
    for number, value, start, end in iter_fields(buf, 0, len(buf)):
        if number == 5:
            auto_leave = bool(value)
        elif number in members:
            # These fields are repeated, and each occurrence adds members.
            members[number] += map(MemberID, read_repeated_uints(buf, value, start, end))
    voters, learners, outgoing, learners_next = map(tuple, members.values())
    return ConfState(voters, learners, outgoing, learners_next, auto_leave)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    meta = encode_snapshot_metadata(snapshot.metadata)
    data = encode_bytes_field(1, snapshot.data) if snapshot.data else b""
    return data + encode_bytes_field(2, meta)


def _parse_fields_by_number(buf: bytes) -> dict[int, tuple[int, bytes]]:
    """Return the value and content of each field; by default, 0 and b"".

    If a field is repeated, the last occurrence wins.
    """
    values = {n: (value, buf[start:end]) for n, value, start, end in iter_fields(buf, 0, len(buf))}
    return defaultdict(lambda: (0, b""), values)


def decode_snapshot(buf: bytes) -> Snapshot:
    """Decode a snapshot. Raises DecodeError."""
    values = _parse_fields_by_number(buf)
    return Snapshot(values[1][1], decode_snapshot_metadata(values[2][1]))


def encode_snapshot_metadata(meta: SnapshotMetadata) -> bytes:
    return (
        encode_bytes_field(1, encode_conf_state(meta.conf_state))
        + encode_uint_field(2, meta.index)
        + encode_uint_field(3, meta.term)
    )


def decode_snapshot_metadata(buf: bytes) -> SnapshotMetadata:
    """Decode the metadata of a snapshot. Raises DecodeError."""
    values = _parse_fields_by_number(buf)
    return SnapshotMetadata(
        decode_conf_state(values[1][1]), Index(values[2][0]), Term(values[3][0])
    )


# --- configuration changes


def encode_conf_change(cc: AnyConfChange | None) -> tuple[EntryType, bytes]:
    """Return the type and data of the entry that proposes ``cc``.

    None proposes to leave a joint configuration. It is encoded as empty data, so that no size limit
    can reject it.
    """
    if cc is None:
        return EntryType.CONF_CHANGE_V2, b""
    context = cc.context
    if isinstance(cc, ConfChange):
        data = (
            encode_uint_field(1, cc.id)
            + encode_uint_field(2, cc.type)
            + encode_uint_field(3, cc.node_id)
        )
        return EntryType.CONF_CHANGE, data + encode_bytes_field(4, context) if context else data
    data = encode_uint_field(1, cc.transition) + b"".join(
        encode_bytes_field(
            2, encode_uint_field(1, change.type) + encode_uint_field(2, change.node_id)
        )
        for change in cc.changes
    )
    return EntryType.CONF_CHANGE_V2, data + encode_bytes_field(3, context) if context else data


def decode_entry_conf_change(entry: Entry) -> AnyConfChange:
    """Decode the configuration change that ``entry`` proposes. Raises DecodeError."""
    if entry.type is EntryType.CONF_CHANGE:
        return decode_conf_change(entry.data)
    if entry.type is EntryType.CONF_CHANGE_V2:
        return decode_conf_change_v2(entry.data)
    raise DecodeError(f"{entry.type} is not a configuration change")


def decode_conf_change(buf: bytes) -> ConfChange:
    """Decode a configuration change in the older format. Raises DecodeError."""
    values = _parse_fields_by_number(buf)
    kind = _decode_enum(_CHANGE_TYPES, values[2][0])
    return ConfChange(kind, MemberID(values[3][0]), values[4][1], values[1][0])


def decode_conf_change_v2(buf: bytes) -> ConfChangeV2:
    """Decode a configuration change. Raises DecodeError."""
    transition, context = 0, b""
    changes = []
    for number, value, start, end in iter_fields(buf, 0, len(buf)):
        if number == 1:
            transition = value
        elif number == 2:
            changes.append(_decode_conf_change_single(buf[start:end]))
        elif number == 3:
            context = buf[start:end]
    return ConfChangeV2(_decode_enum(_TRANSITIONS, transition), tuple(changes), context)


def _decode_conf_change_single(buf: bytes) -> ConfChangeSingle:
    values = _parse_fields_by_number(buf)
    return ConfChangeSingle(_decode_enum(_CHANGE_TYPES, values[1][0]), MemberID(values[2][0]))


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
            # The next entry is expected to follow the previous one. The first one should follow
            # ``m.index``, which comes earlier in the message.
            last = entries[-1] if entries else m
            entries.append(decode_expected_entry(buf, field_start, pos, last.term, last.index + 1))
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
