"""The encoding of requests in the Raft log.

A log entry contains an InternalRaftRequest: a header with the request's id and the user who made
it, and one request of one kind. Every member must be able to read it, including members that run
etcd, and Go's protobuf parser rejects some bytes that the parser used here accepts. So clients'
requests are encoded again before they are proposed (`encode_for_log`).

The most frequent forms of entries have fast functions that need no protobuf objects. These
functions recognize exactly the bytes that a protobuf encoder writes. For anything else they return
None or false, and the general function is used.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import lenient
from kvorum.common.pb.wire import MORE14, delimited, int64_field, tag, varint
from kvorum.common.types import ANONYMOUS, MemberID, Principal
from kvorum.member.auth import check_known
from kvorum.member.server.kv.operations import TXN, Steps, take_apart
from kvorum.member.server.kv.puts import PlainPut, parse_put

_FIELDS: Final = {
    field.name: field
    for field in pb.InternalRaftRequest.DESCRIPTOR.fields
    if field.name not in ("ID", "header")
}
TAGS: Final = {name: tag(field.number, 2) for name, field in _FIELDS.items()}
"""The protobuf key that precedes each kind of request, such as ``put`` or ``lease_grant``."""

_HEADER_TAG: Final = tag(100, 2)
_PLAIN_HEADS: Final = tuple(_HEADER_TAG + varint(1 + size) + b"\x08" for size in range(11))
"""The bytes that precede the id in a header that contains only an id, by the length of the id's
varint."""
# Shorter entries cannot contain a request and a header.
_LEAST: Final = 7

MAX_PRINCIPALS: Final = 10_000
"""Number of principals that are cached in each direction: from the principal to the bytes that
follow the id in a header, and back."""
_rests: dict[Principal, bytes] = {}
_principals: dict[bytes, Principal] = {}


class RequestIds:
    """Creates ids that are unique in the cluster.

    They have the same layout as in etcd's idutil: the low 16 bits of the member's id, then a
    counter that starts at the current time (40 bits of milliseconds and 8 bits for a count). So a
    member does not repeat ids after a restart, unless it has created more than 256 of them per
    millisecond.
    """

    def __init__(self, member: MemberID, unix_ms: int) -> None:
        self._high = (member & 0xFFFF) << 48
        self._count = (unix_ms & ((1 << 40) - 1)) << 8
        self._upper = -1
        self._upper_bytes = b""

    def next(self) -> int:
        self._count = (self._count + 1) & ((1 << 48) - 1)
        return self._high | self._count

    def take(self) -> tuple[int, bytes]:
        """Return the next id and its varint. The first two bytes of the varint contain the low 14
        bits of the id. The others stay the same for 16,384 consecutive ids, and are encoded only
        once for all of them."""
        self._count = count = (self._count + 1) & ((1 << 48) - 1)
        request_id = self._high | count
        # The count fits into a machine word, unlike most ids, so it is faster to calculate with.
        if count >> 14 != self._upper:
            self._upper = count >> 14
            self._upper_bytes = varint(request_id >> 14)
        return request_id, MORE14[count & 16383] + self._upper_bytes


def encode_for_log(request: Message | Steps) -> bytes:
    """Encode a request again, with only the fields that are known here, each in its shortest form.

    Anything else could crash every member that runs etcd, each time it starts, because Go's parser
    also checks unknown fields. For example, it rejects a varint whose tenth byte is above 1, which
    the parser used here accepts.
    """
    if not isinstance(request, list):
        message = request
    else:
        message = request[0][1]
        if _may_be_deep(request):
            # Each nested transaction separately, because the library reaches 64 levels from each of
            # them.
            for kind, nested, _ in request:
                if kind == TXN:
                    nested.DiscardUnknownFields()
    message.DiscardUnknownFields()
    return message.SerializeToString()


_NAMING: Final = (pb.AuthUserAddRequest, pb.AuthRoleAddRequest)
_LONGEST_NAME: Final = 32768
"""Maximum size of a key in etcd's database, in bytes. Users and roles are stored under their
names."""


def is_storable(request: Message | Steps) -> bool:
    """Whether every member can store what the request creates. A longer name crashes each etcd
    member that applies it, again at every start."""
    return not isinstance(request, _NAMING) or len(request.name.encode()) <= _LONGEST_NAME


def _may_be_deep(steps: Steps) -> bool:
    """Whether a transaction may have unknown fields below 64 levels, where the protobuf library
    does not look for them. Each nested transaction takes two levels."""
    return len(steps) > _DEEP and sum(kind == TXN for kind, _, _ in steps) > _DEEP


_DEEP: Final = 30


def readable_by_all(data: bytes, request: Any) -> bytes:
    """Return the bytes of an entry that another member has proposed, in the form that
    `encode_for_log` produces. ``request`` is the decoded request of the entry."""
    # Only `decode_plain` returns these, and only if the header has the usual form, too.
    if isinstance(request, PlainPut):
        return data
    if isinstance(request, list) and _may_be_deep(request):
        return lenient.decode(pb.InternalRaftRequest, data).SerializeToString()
    return encode_for_log(parse_entry(data))


def encode_request(
    kind: str, message: bytes, request_id: bytes, principal: Principal = ANONYMOUS
) -> bytes:
    """Create an InternalRaftRequest around a request that is already encoded.

    ``request_id`` is the varint that `RequestIds.take` returns.

    Raises:
        errors.UserEmpty, errors.InvalidAuthToken: authentication is enabled, and the caller was not
            recognized.
    """
    if principal is not ANONYMOUS:
        rest = _rests.get(principal) or _rest_for(principal)
        # The header's length covers the key of the id (one byte), the id, and the bytes after it.
        head = _HEADER_TAG + varint(1 + len(request_id) + len(rest)) + b"\x08"
    else:
        rest = b""
        head = _PLAIN_HEADS[len(request_id)]
    return b"".join((TAGS[kind], varint(len(message)), message, head, request_id, rest))


def _rest_for(principal: Principal) -> bytes:
    """Return the bytes that follow the id in the header of a principal's requests."""
    check_known(principal)
    rest = delimited(2, principal.user.encode()) + int64_field(3, principal.auth_revision)
    # Every change to the users creates new principals with the new auth revision, and the old ones
    # are never used again.
    if len(_rests) >= MAX_PRINCIPALS:
        _rests.clear()
    _rests[principal] = rest
    return rest


def _take_apart(message: bytes) -> Steps:
    return take_apart(pb.TxnRequest.FromString(message))


_OWN_PARSERS: Final[dict[str, Callable[[bytes], Any]]] = {"put": parse_put, "txn": _take_apart}
_PLAIN: Final = {
    TAGS[name][0]: (name, _OWN_PARSERS.get(name) or getattr(pb, field.message_type.name).FromString)
    for name, field in _FIELDS.items()
    if len(TAGS[name]) == 1 and field.message_type is not None
}
"""Name and parser of each kind whose protobuf key is a single byte, by this byte."""

_HIGH_BITS: Final = tuple(int.from_bytes(b"\x80" * n, "little") for n in range(11))
"""For each length of a varint: the highest bit of every byte, as a number. The bit is set if
another byte follows."""


_NAMED_HEADER: Final = re.compile(
    re.escape(_HEADER_TAG) + rb"(.)\x08([\x80-\xff]{9}\x01|[\x80-\xff]{0,8}[\x00-\x7f])(\x12.*)",
    re.DOTALL,
)
"""A header with a 64-bit id and a user. The groups are its length, the id, and the bytes after the
id."""


def decode_plain(data: bytes) -> tuple[str, Any, int, Principal] | None:
    """Decode an entry of the usual form: a request with a low field number, then a header. Return
    the kind, the message, the position of the id in the data, and the principal. Return None for
    any other entry.

    This takes half the time of `decode_request`, which saves a follower a tenth of all its work.

    Raises:
        google.protobuf.message.DecodeError: the request cannot be decoded.
    """
    if len(data) < _LEAST:
        return None
    # The first byte is the key of the first field, which identifies the kind of the request.
    found = _PLAIN.get(data[0])
    if found is None:
        return None
    size, start = _length_at(data, 1)
    end = start + size
    if _is_plain_header(data, end):
        return found[0], found[1](data[start:end]), end + 4, ANONYMOUS
    principal = _principal_in(data, end)  # the header may also name a user
    if principal is None:
        return None
    return found[0], found[1](data[start:end]), end + 4, principal


def _principal_in(data: bytes, at: int) -> Principal | None:
    """Return the principal in the header that starts at a position, or None if the header has an
    unusual form."""
    header = _NAMED_HEADER.fullmatch(data, at)
    if header is None or header[1][0] != len(data) - at - 3:
        return None
    rest: bytes = header[3]
    known = _principals.get(rest)
    if known is None:
        parsed = pb.RequestHeader.FromString(rest)
        parsed.DiscardUnknownFields()
        # Only what an encoder would write in the same way may be cached by its bytes.
        if not parsed.username or parsed.ID or parsed.SerializeToString() != rest:
            return None
        if len(_principals) >= MAX_PRINCIPALS:
            _principals.clear()
        known = _principals[rest] = Principal(parsed.username, parsed.auth_revision)
    return known


def _is_plain_header(data: bytes, at: int) -> bool:
    """Whether the data ends with a header that starts at this position and contains only a 64-bit
    id."""
    id_size = len(data) - at - 4
    if not 0 < id_size <= 10 or data[at : at + 4] != _PLAIN_HEADS[id_size]:
        return False
    high = _HIGH_BITS[id_size]
    # The highest bit must be set in all bytes except the last one.
    if int.from_bytes(data[at + 4 :], "little") & high != high >> 8:
        return False  # the id ends earlier, and something else follows it
    # The tenth byte of a varint contains only one bit of a 64-bit number.
    return id_size < 10 or data[-1] == 1


def _length_at(data: bytes, at: int) -> tuple[int, int]:
    """Return the length that starts at a position, in up to five bytes, and the position after it.
    If there is no valid length, the returned length exceeds the size of the data, which no caller
    accepts."""
    size = data[at]
    if size < 128:
        # Most lengths have one byte.
        return size, at + 1
    size &= 127
    for place in range(1, 5):
        byte = data[at + place] if at + place < len(data) else 0
        size |= (byte & 127) << 7 * place
        if byte < 128:
            return size, at + place + 1
    return len(data), at


def parse_entry(data: bytes) -> pb.InternalRaftRequest:
    """Parse an entry that any member may have logged. Raises DecodeError."""
    try:
        return pb.InternalRaftRequest.FromString(data)
    except DecodeError:
        # etcd's members log requests as their clients have sent them. Go's parser can read some of
        # these that this library's cannot, such as very deeply nested transactions.
        return lenient.decode(pb.InternalRaftRequest, data)


def decode_request(data: bytes) -> tuple[int, str, Any, Principal]:
    """Decode any entry. Return the id, the kind, the message, and the principal. A transaction is
    returned as its steps.

    Raises:
        ValueError: the entry contains no request, or more than one.
        google.protobuf.message.DecodeError: the bytes cannot be decoded.
    """
    request = parse_entry(data)
    kinds = [(f.name, value) for f, value in request.ListFields() if f.name in TAGS]
    # InternalRaftRequest has no oneof, so the schema does not prevent this.
    if len(kinds) != 1:
        raise ValueError(
            f"expected one request in a log entry, not {len(kinds)}: {[name for name, _ in kinds]}"
        )
    ((kind, message),) = kinds
    header = request.header
    user = header.username
    revision = header.auth_revision
    principal = Principal(user, revision) if user or revision else ANONYMOUS
    if kind == "txn":
        message = take_apart(message)
    # Old entries have the id outside the header.
    return header.ID or request.ID, kind, message, principal
