"""Describes a request and its response for etcd's log line ``request stats``. Values are left out,
because they may be secret."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum._wire.pb import etcdserverpb as pb

MAX_REQUEST_CHARS: Final = 10_000
"""Maximum number of characters of a request that are logged."""
_MAX_FRAGMENTS: Final = MAX_REQUEST_CHARS // 5
"""Empty compares and operations take as long to format as others, but add only one character."""

_KV_REQUEST_TYPES: Final = (pb.RangeRequest, pb.PutRequest, pb.DeleteRangeRequest, pb.TxnRequest)
_SHORT_ESCAPES: Final = {"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_ESCAPES: Final = tuple(
    _SHORT_ESCAPES.get(chr(byte)) or (chr(byte) if 0x20 <= byte < 0x7F else f"\\{byte:03o}")
    for byte in range(256)
)
"""The text for each byte."""
UNKNOWN_REQUEST_FIELDS: Final[Mapping[str, object]] = {
    "request count": -1,
    "request size": -1,
    "response count": -1,
    "response size": -1,
    "request content": "",
}
"""The fields that etcd logs for requests that do not concern keys."""


def build_request_stats_fields(
    request: Any, response: bytes, response_size: int
) -> Mapping[str, object]:
    """Return the fields of the log line for a request and its encoded response. ``response_size``
    is the size of the response, or 0 if the request failed. If the response is too long to be
    decoded again, it is passed as empty, and the fields that depend on it are -1."""
    if not isinstance(request, _KV_REQUEST_TYPES):
        return UNKNOWN_REQUEST_FIELDS
    # The names of the fields are etcd's. A range writes nothing, so its request count is 0.
    request_count, response_count, request_size = 0, 0, request.ByteSize()
    has_response = len(response) == response_size
    if isinstance(request, pb.RangeRequest):
        response_count = pb.RangeResponse.FromString(response).count if has_response else -1
    elif isinstance(request, pb.PutRequest):
        request_count = 1
    elif isinstance(request, pb.DeleteRangeRequest):
        response_count = pb.DeleteRangeResponse.FromString(response).deleted if has_response else -1
    elif has_response:
        # As in etcd, only the branch that was executed is counted.
        executed = request.success if _has_txn_succeeded(response) else request.failure
        request_count, request_size = (
            len(executed),
            sum(operation.ByteSize() for operation in executed),
        )
    else:
        request_count = -1
    return {
        "request count": request_count,
        "request size": request_size,
        "response count": response_count,
        "response size": response_size,
        "request content": format_request(request),
    }


def _has_txn_succeeded(response: bytes) -> bool:
    try:
        return pb.TxnResponse.FromString(response).succeeded
    except DecodeError:
        # The response to a deeply nested transaction has more levels than protobuf's parser
        # accepts.
        return False


def format_request(request: Any) -> str:
    """Return the first `MAX_REQUEST_CHARS` characters of a request as one line of text. No more
    than that is formatted, no matter how long the request is."""
    fragments = []
    remaining = MAX_REQUEST_CHARS
    for fragment in islice(_iter_request_fragments(request), _MAX_FRAGMENTS):
        fragments.append(fragment)
        remaining -= len(fragment)
        if remaining <= 0:
            break
    return "".join(fragments)[:MAX_REQUEST_CHARS]


def _iter_request_fragments(request: Any) -> Iterator[str]:
    if isinstance(request, pb.TxnRequest):
        # etcd writes all three parts, including empty ones.
        for separator, name in (("", "compare"), (" ", "success"), (" ", "failure")):
            yield f"{separator}{name}:<"
            yield from _iter_list_fragments(getattr(request, name))
            yield ">"
        return
    for index, (field, value) in enumerate(request.ListFields()):
        if index:
            yield " "
        if isinstance(request, pb.RequestOp):
            # etcd uses different brackets for writes and reads.
            is_write = field.name in ("request_put", "request_txn")
            yield f"{field.name}:{'<' if is_write else '{'}"
            yield from _iter_request_fragments(value)
            yield ">" if is_write else "}"
        else:
            yield _format_field(field, value)


def _iter_list_fragments(requests: Iterable[Any]) -> Iterator[str]:
    for index, request in enumerate(requests):
        if index:
            yield " "
        yield from _iter_request_fragments(request)


def _format_field(field: Any, value: Any) -> str:
    if field.name == "value":
        return f"value_size:{len(value)}"
    if isinstance(value, bytes):
        return f'{field.name}:"{_escape_bytes(value[:MAX_REQUEST_CHARS])}"'
    if isinstance(value, bool):
        return f"{field.name}:{str(value).lower()}"
    if field.enum_type is not None:
        enum_value = field.enum_type.values_by_number.get(value)
        return f"{field.name}:{enum_value.name if enum_value else value}"
    return f"{field.name}:{value}"


def _escape_bytes(data: bytes) -> str:
    """Return bytes as they appear in protobuf's text format, with octal numbers for everything
    except printable ASCII."""
    return "".join(map(_ESCAPES.__getitem__, data))
