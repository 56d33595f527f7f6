"""Helpers for ``doctor``, ``events`` and ``top``, which use the Insight service."""

from __future__ import annotations

import errno
import os
import re
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum._cli.ctl.connection import Connection
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import AccessDenied, Error, InvalidRequest, Unavailable
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import RpcMethod

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M")

_SERVICE: Final = "/insightpb.Insight"
DIAGNOSE: Final = RpcMethod(f"{_SERVICE}/Diagnose", pb.DiagnoseResponse, retryable=True, local=True)
EVENTS: Final = RpcMethod(f"{_SERVICE}/Events", pb.EventsResponse, retryable=True, local=True)
WRITERS: Final = RpcMethod(f"{_SERVICE}/Writers", pb.WritersResponse, retryable=True, local=True)
BACKUPS: Final = RpcMethod(f"{_SERVICE}/Backups", pb.BackupsResponse, retryable=True, local=True)
MEMBERS: Final = RpcMethod(f"{_SERVICE}/Members", pb.MembersResponse, retryable=True, local=True)
QUEUES: Final = RpcMethod(f"{_SERVICE}/Queues", pb.QueuesResponse, retryable=True, local=True)
VISIT: Final = RpcMethod(f"{_SERVICE}/Visit", pb.VisitResponse, retryable=True, local=True)

UNKNOWN_METHOD: Final = "UNIMPLEMENTED"
"""The error code of members that run etcd."""
_CONNECT_ERROR_PATTERN: Final = re.compile(r"^cannot connect to \S+: (\[Errno -?\d+\] )?")
_CERT_ERROR_PATTERN: Final = re.compile(r"certificate verify failed: (.*?)\.? \(_ssl")
_NO_RESPONSE_MESSAGE: Final = "no response in time"
"""The client's error message for a server that accepts connections but sends nothing."""


def query_member(
    invocation: Invocation,
    connection: Connection,
    method: RpcMethod[M],
    request: Message,
    *,
    endpoint: Endpoint,
) -> M:
    """Return the response of one member, even if there is no majority. Raises the client's
    errors."""
    try:
        return _get_authenticated_connection(invocation, connection, endpoint).request(
            method, request, endpoint=endpoint
        )
    except (AccessDenied, Unavailable):
        # The cluster may have lost its majority just before the login.
        authenticated = _get_authenticated_connection(invocation, connection, endpoint)
        if authenticated is connection:
            raise
        return authenticated.request(method, request, endpoint=endpoint)


def query_any_member(
    invocation: Invocation, method: RpcMethod[M], request: Message, unsupported: str
) -> M:
    """Return the response of the first member that responds. Raises the client's errors, or
    CommandError with the text ``unsupported`` if the member runs etcd."""
    connection = Connection(invocation)
    first_error: Error | None = None
    for name in connection.endpoints:
        try:
            return query_member(
                invocation, connection, method, request, endpoint=connection.make_endpoint(name)
            )
        except Error as error:
            first_error = first_error or error
    assert first_error is not None, "there is always an endpoint"
    if first_error.code == UNKNOWN_METHOD:
        raise CommandError(unsupported) from None
    raise first_error


def _get_authenticated_connection(
    invocation: Invocation, connection: Connection, endpoint: Endpoint
) -> Connection:
    """Return an authenticated connection. A login requires a majority. Without one, a member checks
    the password itself, and allows the user to see the state of the cluster."""
    settings = connection.session.settings
    if not settings.user:
        return connection
    request = pb.VisitRequest(name=settings.user, password=settings.password)
    try:
        visit = Connection(override_flags(invocation, user="")).request(
            VISIT, request, endpoint=endpoint
        )
    except InvalidRequest:  # a normal login works, or the server runs etcd
        return connection
    return Connection(override_flags(invocation, **{"user": "", "auth-jwt-token": visit.token}))


def override_flags(invocation: Invocation, **flags: Any) -> Invocation:
    """Return a copy of a command line with other values for some flags."""
    return Invocation(
        invocation.path,
        invocation.args,
        {**invocation.explicit_flags, **flags},
        invocation.trailing_count,
    )


def mark_unreachable(report: pb.MemberReport, error: Error) -> None:
    """Record why a member cannot be reached. The client passes on the words of the system and of
    OpenSSL."""
    report.silence = _describe_unreachable(error)
    if os.strerror(errno.ECONNREFUSED) in error.message:
        report.silence_cause = pb.MemberReport.REFUSED
    elif any(word in error.message for word in ("certificate", "SSL", "TLS")):
        report.silence_cause = pb.MemberReport.TLS


def _describe_unreachable(error: Error) -> str:
    if error.message.startswith("context deadline exceeded"):
        return _NO_RESPONSE_MESSAGE
    reason = _CONNECT_ERROR_PATTERN.sub("", error.message)
    if rejected := _CERT_ERROR_PATTERN.search(reason):
        return f"its certificate was rejected: {rejected[1]}"
    return (
        "it accepts connections but does not respond"
        if reason == _NO_RESPONSE_MESSAGE
        else reason.lower()
    )


def format_short_time(unix_ms: int) -> str:
    """Format a UTC time: ``10:31`` if it is today, otherwise with its day."""
    then, now = time.gmtime(unix_ms / 1000), time.gmtime()
    is_today = then[:3] == now[:3]
    return time.strftime("%H:%M" if is_today else f"{then.tm_mday} %b %H:%M", then)


def message_to_dict(message: Message) -> dict[str, Any]:
    """Convert a message to a value for JSON, with the names of enum values. Unknown fields are
    omitted; all others are included, even if they are 0 or empty."""
    result: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        if field.name == "header" or (field.has_presence and not message.HasField(field.name)):
            continue
        value = getattr(message, field.name)
        is_singular = isinstance(value, str | bytes | int | float) or hasattr(value, "ListFields")
        result[field.name] = (
            _convert_field_value(field, value)
            if is_singular
            else [_convert_field_value(field, item) for item in value]
        )
    return result


def _convert_field_value(field: Any, value: Any) -> Any:
    if field.message_type is not None:
        return message_to_dict(value)
    if field.enum_type is not None:
        enum_value = field.enum_type.values_by_number.get(value)
        return enum_value.name if enum_value else value
    return value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
