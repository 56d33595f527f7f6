"""The output format ``fields``: one line for each field of a response, with the field's name."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from kvorum._cli.ctl.quoted_bytes import quote_bytes
from kvorum._cli.framework.go_format import decode_lossless, encode_lossless
from kvorum._common.gocompat.text_format import quote
from kvorum._member.alarm import get_alarm_name

if TYPE_CHECKING:
    from google.protobuf.message import Message

_EVENT_TYPES: Final = ("PUT", "DELETE")
_BLANK_LINE: Final = "\n"
"""Appended to a value to print the empty line that follows each member and each alarm."""
_PERMISSION_TYPES: Final = ("READ", "WRITE", "READWRITE")


def format_as_fields(response: Message, *, is_hex: bool = False) -> Iterator[bytes]:
    get_fields = _FIELD_GETTERS.get(response.DESCRIPTOR.name)
    rows = get_header_fields(getattr(response, "header"), is_hex)  # noqa: B009 - always present
    return _iter_field_lines(chain(rows, get_fields(response, is_hex) if get_fields else ()))


def format_field_lines(rows: Iterable[tuple[str, object]]) -> str:
    """Return a line for each name and value. Values of the type bytes are quoted."""
    return decode_lossless(b"".join(_iter_field_lines(rows)))


def _iter_field_lines(rows: Iterable[tuple[str, object]]) -> Iterator[bytes]:
    for name, value in rows:
        if isinstance(value, bytes):
            yield b'"%b" : %b\n' % (name.encode(), quote_bytes(value))
        else:
            yield encode_lossless(f'"{name}" : {value}\n')


def get_header_fields(header: Any, is_hex: bool = False) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = [
        ("ClusterID", _format_id(header.cluster_id, is_hex)),
        ("MemberID", _format_id(header.member_id, is_hex)),
    ]
    if header.revision > 0:
        rows.append(("Revision", header.revision))
    rows.append(("RaftTerm", header.raft_term))
    return rows


def _format_id(number: int, is_hex: bool) -> str:
    return f"{number:x}" if is_hex else str(number)


def _get_kv_fields(pair: Any, is_hex: bool, prefix: str = "") -> list[tuple[str, object]]:
    lease = pair.lease
    return [
        (f"{prefix}Key", pair.key),
        (f"{prefix}CreateRevision", pair.create_revision),
        (f"{prefix}ModRevision", pair.mod_revision),
        (f"{prefix}Version", pair.version),
        (f"{prefix}Value", pair.value),
        (f"{prefix}Lease", f"{lease:016x}" if is_hex else lease),
    ]


def _get_range_fields(response: Any, is_hex: bool) -> Iterator[tuple[str, object]]:
    for pair in response.kvs:
        yield from _get_kv_fields(pair, is_hex)
    yield "More", str(response.more).lower()
    yield "Count", response.count


def _get_put_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    return _get_kv_fields(response.prev_kv, is_hex, "Prev") if response.HasField("prev_kv") else []


def _get_delete_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    previous = [row for pair in response.prev_kvs for row in _get_kv_fields(pair, is_hex, "Prev")]
    return [("Deleted", response.deleted), *previous]


def _get_txn_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = [("Succeeded", str(response.succeeded).lower())]
    for op in response.responses:
        part = getattr(op, op.WhichOneof("response"))
        rows += get_header_fields(part.header, is_hex)
        rows += _FIELD_GETTERS[part.DESCRIPTOR.name](part, is_hex)
    return rows


def _get_watch_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = []
    for event in response.events:
        rows.append(("Type", _EVENT_TYPES[event.type]))
        if event.HasField("prev_kv"):
            rows += _get_kv_fields(event.prev_kv, is_hex, "Prev")
        rows += _get_kv_fields(event.kv, is_hex)
    return rows


def _get_role_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = []
    for permission in response.perm:
        # etcdctl prints two spaces before this value.
        rows.append(("PermType", f" {_PERMISSION_TYPES[permission.permType]}"))
        rows.append(("Key", permission.key))
        rows.append(("RangeEnd", permission.range_end))
    return rows


def _get_role_list_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    return [("Roles", " ".join(map(quote, response.roles)))]


def _get_alarm_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = []
    for alarm in response.alarms:
        kind = get_alarm_name(alarm.alarm) + _BLANK_LINE
        rows += [("MemberID", _format_id(alarm.memberID, is_hex)), ("AlarmType", kind)]
    return rows


def _get_member_fields(response: Any, is_hex: bool) -> list[tuple[str, object]]:
    rows: list[tuple[str, object]] = []
    for member in response.members:
        rows += [("ID", _format_id(member.ID, is_hex)), ("Name", quote(member.name))]
        rows += [("PeerURL", quote(url)) for url in member.peerURLs]
        rows += [("ClientURL", quote(url)) for url in member.clientURLs]
        rows.append(("IsLearner", str(member.isLearner).lower() + _BLANK_LINE))
    return rows


_FIELD_GETTERS: Final[dict[str, Callable[[Any, bool], Iterable[tuple[str, object]]]]] = {
    "AlarmResponse": _get_alarm_fields,
    "AuthRoleGetResponse": _get_role_fields,
    "AuthRoleListResponse": _get_role_list_fields,
    "DeleteRangeResponse": _get_delete_fields,
    "MemberListResponse": _get_member_fields,
    "PutResponse": _get_put_fields,
    "RangeResponse": _get_range_fields,
    "TxnResponse": _get_txn_fields,
    "WatchResponse": _get_watch_fields,
}
"""Functions that return the lines after the header, by the type of the response. Other types have
only the header."""
