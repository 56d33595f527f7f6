"""The encoding of requests in the Raft log.

A log entry contains an InternalRaftRequest: a header with the request's id and the user who made
it, and one request of one kind. Every member must be able to read it, including members that run
etcd, and Go's protobuf parser rejects some bytes that the parser used here accepts. So a client's
request is encoded again (`encode_without_unknown_fields`), unless it is known to be in canonical
form (`KvRequest`).

The most frequent forms of entries have fast functions that need no protobuf objects. These
functions recognize exactly the bytes that a protobuf encoder writes. For anything else they return
None or false, and the general function is used.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from kvorum._common.types import ANONYMOUS, MemberID, Principal
from kvorum._member.auth import check_authenticated
from kvorum._member.server.kv.request_parser import (
    KINDS_BY_MESSAGE_TYPE,
    MAX_UNCHECKED_DEPTH,
    from_message,
    parse_canonical,
)
from kvorum._member.server.kv.request_types import DeleteOp, KvRequest, PutOp, RangeOp, TxnIf
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import lenient_decoder
from kvorum._wire.pb.varint import encode_varint, encode_varint_prefix, read_bounded_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field, encode_tag

_REQUEST_FIELDS: Final = {
    field.name: field
    for field in pb.InternalRaftRequest.DESCRIPTOR.fields
    if field.name not in ("ID", "header")
}
REQUEST_TAGS: Final = {name: encode_tag(field.number, 2) for name, field in _REQUEST_FIELDS.items()}
"""The protobuf key that precedes each kind of request, such as ``put`` or ``lease_grant``."""

_HEADER_TAG: Final = encode_tag(100, 2)
_ANONYMOUS_HEADER_PREFIXES: Final = tuple(
    _HEADER_TAG + encode_varint(1 + size) + b"\x08" for size in range(11)
)
"""The bytes that precede the id in a header that contains only an id, by the length of the id's
varint."""
# Shorter entries cannot contain a request and a header.
_MIN_ENTRY_BYTES: Final = 7

MAX_CACHED_PRINCIPALS: Final = 10_000
"""Number of principals that are cached in each direction: from the principal to the bytes that
follow the id in a header, and back."""
_suffix_by_principal: dict[Principal, bytes] = {}
_principal_by_suffix: dict[bytes, Principal] = {}


class RequestIdGenerator:
    """Creates ids that are unique in the cluster.

    They have the same layout as in etcd's idutil: the low 16 bits of the member's id, then a
    counter that starts at the current time (40 bits of milliseconds and 8 bits for a count). So a
    member does not repeat ids after a restart, unless it has created more than 256 of them per
    millisecond.
    """

    def __init__(self, member: MemberID, unix_ms: int) -> None:
        self._member_prefix = (member & 0xFFFF) << 48
        self._count = (unix_ms & ((1 << 40) - 1)) << 8
        self._upper = -1
        self._upper_bytes = b""

    def next(self) -> int:
        self._count = (self._count + 1) & ((1 << 48) - 1)
        return self._member_prefix | self._count

    def next_with_varint(self) -> tuple[int, bytes]:
        """Return the next id and its varint. The first two bytes of the varint contain the low 14
        bits of the id. The others stay the same for 16,384 consecutive ids, and are encoded only
        once for all of them."""
        self._count = count = (self._count + 1) & ((1 << 48) - 1)
        request_id = self._member_prefix | count
        # The count fits into a machine word, unlike most ids, so it is faster to calculate with.
        if count >> 14 != self._upper:
            self._upper = count >> 14
            self._upper_bytes = encode_varint(request_id >> 14)
        return request_id, encode_varint_prefix(count) + self._upper_bytes


def encode_without_unknown_fields(message: Message) -> bytes:
    """Encode a request again, with only the fields that are known here, each in its shortest form.

    Anything else could crash every member that runs etcd, each time it starts, because Go's parser
    also checks unknown fields. For example, it rejects a varint whose tenth byte is above 1, which
    the parser used here accepts.
    """
    message.DiscardUnknownFields()
    return message.SerializeToString()


_MAX_WRAPPED_TXNS: Final = lenient_decoder.MAX_DEPTH // 2 - 3
"""With more, one further level could make the entry too deep for any member to decode."""


def wrap_for_old_etcd(txn: KvRequest) -> bytes | None:
    """Return an equivalent transaction that all versions of etcd refuse whenever Kvorum does, or
    None if they already treat ``txn`` alike.

    Older versions miss two things, and then apply writes that the other members refuse:

    - They check the NOSPACE alarm and the user only for operations at the top level. A check before
      the log is not enough, because the previous entry may raise the alarm or change the users.
    - Unless the client is theirs, they skip ranges at the top level, even one that fails the
      transaction because its revision was compacted.

    The result is ``if true: txn, else: one write of txn``. That write never runs, but is checked.
    """
    put: PutOp | None = None
    delete: DeleteOp | None = None
    txn_count, has_revision = 0, False
    for step in txn.steps:
        if isinstance(step, PutOp):
            put = step
        elif isinstance(step, DeleteOp):
            delete = step
        elif isinstance(step, RangeOp):
            has_revision = has_revision or step.revision != 0
        elif isinstance(step, TxnIf):
            txn_count += 1
    if (txn_count == 1 and not has_revision) or txn_count > _MAX_WRAPPED_TXNS:
        return None
    if put is not None:
        write = pb.RequestOp(request_put=pb.PutRequest(key=put.key))
    elif delete is not None:
        keys = pb.DeleteRangeRequest(key=delete.key, range_end=delete.range_end)
        write = pb.RequestOp(request_delete_range=keys)
    else:
        return None
    success = encode_delimited(2, encode_delimited(4, txn.encoded))  # an op's request_txn
    return success + pb.TxnRequest(failure=[write]).SerializeToString()


_USER_AND_ROLE_ADD_TYPES: Final = (pb.AuthUserAddRequest, pb.AuthRoleAddRequest)
_MAX_NAME_BYTES: Final = 32768
"""Maximum size of a key in etcd's database, in bytes. Users and roles are stored under their
names."""


def is_auth_name_within_limit(request: Message | KvRequest) -> bool:
    """Whether every member can store what the request creates. A longer name crashes each etcd
    member that applies it, again at every start."""
    return (
        not isinstance(request, _USER_AND_ROLE_ADD_TYPES)
        or len(request.name.encode()) <= _MAX_NAME_BYTES
    )


def canonicalize_forwarded_entry(data: bytes, request: Any) -> bytes:
    """Return the bytes of an entry that another member has proposed, in the form that
    `encode_without_unknown_fields` produces. ``request`` is the decoded request of the entry."""
    if isinstance(request, KvRequest):
        if _is_canonical_entry(data, request):
            return data
        # The protobuf library does not look for unknown fields at such a depth.
        if sum(isinstance(step, TxnIf) for step in request.steps) > MAX_UNCHECKED_DEPTH:
            entry = lenient_decoder.decode_leniently(pb.InternalRaftRequest, data)
            return entry.SerializeToString()
    return encode_without_unknown_fields(parse_internal_raft_request(data))


def _is_canonical_entry(data: bytes, request: KvRequest) -> bool:
    """Whether an entry consists of exactly the canonical request and a header of the usual form."""
    if data[0] not in _PARSERS_BY_TAG:
        return False
    field = b"%b%b%b" % (data[:1], encode_varint(len(request.encoded)), request.encoded)
    if not data.startswith(field):
        return False
    try:
        end = len(field)
        return _is_id_only_header(data, end) or _decode_principal(data, end) is not None
    except DecodeError:
        return False


def encode_request(
    kind: str, message: bytes, request_id: bytes, principal: Principal = ANONYMOUS
) -> bytes:
    """Create an InternalRaftRequest around a request that is already encoded.

    ``request_id`` is the varint that `RequestIdGenerator.next_with_varint` returns.

    Raises:
        errors.UserEmpty, errors.InvalidAuthToken: authentication is enabled, and the caller was not
            recognized.
    """
    if principal is not ANONYMOUS:
        suffix = _suffix_by_principal.get(principal) or _encode_principal(principal)
        # The header's length covers the key of the id (one byte), the id, and the bytes after it.
        prefix = _HEADER_TAG + encode_varint(1 + len(request_id) + len(suffix)) + b"\x08"
    else:
        suffix = b""
        prefix = _ANONYMOUS_HEADER_PREFIXES[len(request_id)]
    tag, length = REQUEST_TAGS[kind], encode_varint(len(message))
    return b"%b%b%b%b%b%b" % (tag, length, message, prefix, request_id, suffix)


def _encode_principal(principal: Principal) -> bytes:
    """Return the bytes that follow the id in the header of a principal's requests."""
    check_authenticated(principal)
    suffix = encode_delimited(2, principal.user.encode()) + encode_int64_field(
        3, principal.auth_revision
    )
    # Every change to the users creates new principals with the new auth revision, and the old ones
    # are never used again.
    if len(_suffix_by_principal) >= MAX_CACHED_PRINCIPALS:
        _suffix_by_principal.clear()
    _suffix_by_principal[principal] = suffix
    return suffix


_PARSERS_BY_TAG: Final[dict[int, tuple[str, Callable[[bytes], Any] | None]]] = {
    REQUEST_TAGS[name][0]: (
        name,
        None
        if name in KINDS_BY_MESSAGE_TYPE.values()
        else getattr(pb, field.message_type.name).FromString,
    )
    for name, field in _REQUEST_FIELDS.items()
    if len(REQUEST_TAGS[name]) == 1 and field.message_type is not None
}
"""Name and parser of each kind whose protobuf key is a single byte, by this byte. The parser
is None for the kinds that `parse_canonical` handles."""

_USER_HEADER_PATTERN: Final = re.compile(
    re.escape(_HEADER_TAG) + rb"(.)\x08([\x80-\xff]{9}\x01|[\x80-\xff]{0,8}[\x00-\x7f])(\x12.*)",
    re.DOTALL,
)
"""A header with a 64-bit id and a user. The groups are its length, the id, and the bytes after the
id."""


def decode_request_fast(data: bytes) -> tuple[str, Any, int, Principal] | None:
    """Decode an entry of the usual form: a request with a low field number, then a header. Return
    the kind, the message, the position of the id in the data, and the principal. Return None for
    any other entry.

    This takes half the time of `decode_request`, which saves a follower a tenth of all its work.

    Raises:
        google.protobuf.message.DecodeError: the request cannot be decoded.
    """
    if len(data) < _MIN_ENTRY_BYTES:
        return None
    # The first byte is the key of the first field, which identifies the kind of the request.
    parser = _PARSERS_BY_TAG.get(data[0])
    if parser is None:
        return None
    size, start = _read_length_varint(data, 1)
    end = start + size
    principal = ANONYMOUS if _is_id_only_header(data, end) else _decode_principal(data, end)
    if principal is None:
        return None
    kind, parse = parser
    request: Any = (
        parse_canonical(kind, data[start:end]) if parse is None else parse(data[start:end])
    )
    return None if request is None else (kind, request, end + 4, principal)


def _decode_principal(data: bytes, offset: int) -> Principal | None:
    """Return the principal in the header that starts at a position, or None if the header has an
    unusual form."""
    header = _USER_HEADER_PATTERN.fullmatch(data, offset)
    if header is None or header[1][0] != len(data) - offset - 3:
        return None
    suffix: bytes = header[3]
    principal = _principal_by_suffix.get(suffix)
    if principal is None:
        parsed = pb.RequestHeader.FromString(suffix)
        parsed.DiscardUnknownFields()
        # Only what an encoder would write in the same way may be cached by its bytes.
        if not parsed.username or parsed.ID or parsed.SerializeToString() != suffix:
            return None
        if len(_principal_by_suffix) >= MAX_CACHED_PRINCIPALS:
            _principal_by_suffix.clear()
        principal = _principal_by_suffix[suffix] = Principal(parsed.username, parsed.auth_revision)
    return principal


def _is_id_only_header(data: bytes, offset: int) -> bool:
    """Whether the data ends with a header that starts at this position and contains only a 64-bit
    id."""
    id_size = len(data) - offset - 4
    if not 0 < id_size <= 10 or data[offset : offset + 4] != _ANONYMOUS_HEADER_PREFIXES[id_size]:
        return False
    for position in range(offset + 4, len(data) - 1):
        if data[position] < 0x80:
            return False  # the id ends here, and something else follows it
    # The tenth byte of a varint contains only one bit of a 64-bit number.
    return data[-1] < 0x80 if id_size < 10 else data[-1] == 1


def _read_length_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the length that starts at a position, in up to five bytes, and the position after it.
    If there is no valid length, the returned length exceeds the size of the data, which no caller
    accepts."""
    size = data[offset]
    if size < 128:
        # Most lengths have one byte.
        return size, offset + 1
    size, end = read_bounded_varint(data, offset, len(data))
    if size >= 0 and end - offset <= 5:
        return size, end
    return len(data), offset


def parse_internal_raft_request(data: bytes) -> pb.InternalRaftRequest:
    """Parse an entry that any member may have logged. Raises DecodeError."""
    try:
        return pb.InternalRaftRequest.FromString(data)
    except DecodeError:
        # etcd's members log requests as their clients have sent them. Go's parser can read some of
        # these that this library's cannot, such as very deeply nested transactions.
        return lenient_decoder.decode_leniently(pb.InternalRaftRequest, data)


def decode_request(data: bytes) -> tuple[int, str, Any, Principal]:
    """Decode any entry. Return the id, the kind, the message, and the principal. A put, delete or
    transaction is returned as a `KvRequest`.

    Raises:
        ValueError: the entry contains no request, or more than one.
        google.protobuf.message.DecodeError: the bytes cannot be decoded.
    """
    request = parse_internal_raft_request(data)
    kinds = [(f.name, value) for f, value in request.ListFields() if f.name in REQUEST_TAGS]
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
    if type(message) in KINDS_BY_MESSAGE_TYPE:
        message = from_message(message)
    # Old entries have the id outside the header.
    return header.ID or request.ID, kind, message, principal
