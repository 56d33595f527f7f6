"""Helpers for ``doctor``, ``events`` and ``top``, which use the service Insight."""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.errors import Denied, Error, Refused, Unavailable
from kvorum.client.methods import Method
from kvorum.client.session import Endpoint
from kvorum.commands.tools.ctl.connection import Connection
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import insightpb as pb

if TYPE_CHECKING:
    from google.protobuf.message import Message

M = TypeVar("M")

_SERVICE: Final = "/insightpb.Insight"
DIAGNOSE: Final = Method(f"{_SERVICE}/Diagnose", pb.DiagnoseResponse, repeatable=True, local=True)
EVENTS: Final = Method(f"{_SERVICE}/Events", pb.EventsResponse, repeatable=True, local=True)
WRITERS: Final = Method(f"{_SERVICE}/Writers", pb.WritersResponse, repeatable=True, local=True)
BACKUPS: Final = Method(f"{_SERVICE}/Backups", pb.BackupsResponse, repeatable=True, local=True)
MEMBERS: Final = Method(f"{_SERVICE}/Members", pb.MembersResponse, repeatable=True, local=True)
VISIT: Final = Method(f"{_SERVICE}/Visit", pb.VisitResponse, repeatable=True, local=True)

UNKNOWN_METHOD: Final = "UNIMPLEMENTED"
"""The error code of members that run etcd."""
_UNREACHABLE: Final = re.compile(r"^cannot connect to \S+: (\[Errno -?\d+\] )?")
_UNVERIFIED: Final = re.compile(r"certificate verify failed: (.*?)\.? \(_ssl")
_MUTE: Final = "no response in time"
"""The client's error message for a server that accepts connections but sends nothing."""


def ask_member(
    call: Invocation,
    connection: Connection,
    method: Method[M],
    request: Message,
    *,
    at: Endpoint,
) -> M:
    """Return the response of one member, even if there is no majority. Raises the client's
    errors."""
    try:
        return _admitted(call, connection, at).ask(method, request, at=at)
    except (Denied, Unavailable):
        # The cluster may have lost its majority just before the login.
        admitted = _admitted(call, connection, at)
        if admitted is connection:
            raise
        return admitted.ask(method, request, at=at)


def _admitted(call: Invocation, connection: Connection, at: Endpoint) -> Connection:
    """Return an authenticated connection. A login requires a majority. Without one, a member checks
    the password itself, and allows the user to see the state of the cluster."""
    settings = connection.session.settings
    if not settings.user:
        return connection
    request = pb.VisitRequest(name=settings.user, password=settings.password)
    try:
        visit = Connection(with_flags(call, user="")).ask(VISIT, request, at=at)
    except Refused:  # a normal login works, or the server runs etcd
        return connection
    return Connection(with_flags(call, **{"user": "", "auth-jwt-token": visit.token}))


def with_flags(call: Invocation, **flags: Any) -> Invocation:
    """Return a copy of a command line with other values for some flags."""
    return Invocation(call.path, call.words, {**call.given, **flags}, call.behind)


def silence_of(error: Error) -> str:
    """Return briefly why a server cannot be reached."""
    if error.message.startswith("context deadline exceeded"):
        return _MUTE
    why = _UNREACHABLE.sub("", error.message)
    if rejected := _UNVERIFIED.search(why):
        return f"its certificate was rejected: {rejected[1]}"
    return "it accepts connections but does not respond" if why == _MUTE else why.lower()


def moment(unix_ms: int) -> str:
    """Format a UTC time: ``10:31`` if it is today, otherwise with its day."""
    then, now = time.gmtime(unix_ms / 1000), time.gmtime()
    is_today = then[:3] == now[:3]
    return time.strftime("%H:%M" if is_today else f"{then.tm_mday} %b %H:%M", then)


def named(message: Message) -> dict[str, Any]:
    """Convert a message to a value for JSON, with the names of enum values. Unknown fields are
    omitted; all others are included, even if they are 0 or empty."""
    found: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        if field.name == "header" or (field.has_presence and not message.HasField(field.name)):
            continue
        value = getattr(message, field.name)
        is_one = isinstance(value, str | bytes | int | float) or hasattr(value, "ListFields")
        found[field.name] = (
            _value(field, value) if is_one else [_value(field, one) for one in value]
        )
    return found


def _value(field: Any, value: Any) -> Any:
    if field.message_type is not None:
        return named(value)
    if field.enum_type is not None:
        known = field.enum_type.values_by_number.get(value)
        return known.name if known else value
    return value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
