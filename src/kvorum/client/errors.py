"""The client's exceptions. Each one tells the caller what to do next."""

from __future__ import annotations

import errno
import os
from typing import Final

from kvorum._common.status_codes import MEMORY_BUDGET_EXHAUSTED_MESSAGE, Code
from kvorum._wire.http2.core.grpc_headers import RpcError


class Error(Exception):
    """The base class of the client's exceptions."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.message = message
        """The error message. Messages from servers are passed on unchanged."""
        self.code = code
        """The name of the gRPC status, such as ``"UNAVAILABLE"``. Empty if no server was
        contacted."""
        self.endpoint = ""
        """For Unavailable and OutcomeUnknown, the URL of the last server that was tried."""

    def __str__(self) -> str:
        if not self.endpoint or self.endpoint in self.message:
            return self.message
        # These are gRPC's words for a timeout, on either side of the connection.
        reason = self.message.replace("context deadline exceeded", "no response in time")
        return f"{self.endpoint}: {reason}"


class Unavailable(Error):
    """Raised when no server could handle the request. It had no effect: try again later."""


class OutcomeUnknown(Error):
    """Raised when the response to a write was lost. The request may have taken effect, or may still
    do so. A read cannot prove that it failed, so retry with a condition that only one attempt can
    meet."""


class WaitTimeout(Error, TimeoutError):
    """Raised when an operation gives up waiting for other clients."""


class RateLimited(WaitTimeout):
    """Raised when a rate limit is reached, and allows no call within the timeout."""

    def __init__(self, message: str, code: str = "", retry_after: float = 0.0) -> None:
        super().__init__(message, code)
        self.retry_after = retry_after
        """Seconds until the limit allows another call, unless somebody else makes it first."""


class LeaseLost(Error):
    """Raised when a lease, lock or leadership has expired or was taken away. Stop the work that
    depends on it, then start over."""


class StaleMirror(Error):
    """Raised when a mirror is older than its ``max_age``, because no majority of the servers could
    be reached."""


class QuotaExceeded(Error):
    """Raised when the servers have no space left. Delete keys, compact, defragment, and disarm the
    alarm. As in etcd, a write that crosses the quota can take effect and still raise this."""


class AccessDenied(Error):
    """Raised when the credentials are wrong, or when the user lacks permission."""


class InvalidRequest(Error):
    """Raised when the request is invalid or too large, or when a certificate file cannot be used.
    Correct the application or its settings."""


class InvalidValue(Error, ValueError):
    """Raised when a value does not match the type of a `typed` client, or would change if it was
    stored. The message names the key or the field."""


class Compacted(Error):
    """Raised when the requested history has been compacted. Read the current state again."""

    def __init__(self, message: str, code: str = "", revision: int = 0) -> None:
        super().__init__(message, code)
        self.revision = revision
        """Only changes after this revision are still available. 0 if it is not known."""

    def __str__(self) -> str:
        suffix = (
            f"; only changes after revision {self.revision} are available" if self.revision else ""
        )
        return self.message + suffix


class Restored(Compacted):
    """Raised when the store's revision has gone back, because it was restored from a snapshot or
    wiped. Earlier revisions mean nothing any more. Read the current state again."""


RESTORED_MESSAGE: Final = (
    "the store's revision has gone back, because it was restored from a snapshot or wiped"
)
INVALID_TOKEN_MESSAGES: Final = frozenset(
    {
        "etcdserver: invalid auth token",
        # Users or roles have changed since the token was issued.
        "etcdserver: revision of auth store is old",
        # The response to a call without a token when authentication is enabled.
        "etcdserver: user name is empty",
    }
)
"""Errors of requests that had no effect because they lacked a valid token."""

TLS_ERROR_MARKER: Final = "[SSL: "
"""Marks errors that come from OpenSSL."""
_NOT_APPLIED_MESSAGES: Final = frozenset(
    {
        "etcdserver: no leader",
        "etcdserver: rpc not supported for learner",
        "etcdserver: too many requests",
        "raft proposal dropped",
    }
)
"""Errors of a member that has not carried out the request. Another member may accept it, or the
same one a little later."""
LOST_RESPONSE_PREFIXES: Final = (
    "kvorum: the request was applied",
    "kvorum: the request was executed",
    # etcd's error for a response that is too large.
    "grpc: trying to send message larger than max",
    # A load balancer can cause these after it has passed the request on.
    "the response has no grpc-status",
    "stream terminated by RST_STREAM",
    "unexpected HTTP status code received from server: 5",
)
"""How the errors start that are about a response, and do not mean that its request was refused."""
_TRANSIENT_CODES: Final = frozenset(
    {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL}
)
"""Status codes that do not depend on the request itself."""
_CONTEXT_ERROR_MESSAGES: Final = frozenset({"context canceled", "context deadline exceeded"})
"""etcd 3.5 reports these with the code UNKNOWN, although the request may have taken effect."""
_DENIED_CODES: Final = frozenset({Code.PERMISSION_DENIED, Code.UNAUTHENTICATED})
_COMPACTED_MESSAGE: Final = "etcdserver: mvcc: required revision has been compacted"
# The gRPC status of these is ambiguous: etcd returns InvalidArgument for a wrong password and for a
# malformed request.
_ERROR_BY_MESSAGE: Final[dict[str, type[Error]]] = {
    "etcdserver: requested lease not found": LeaseLost,
    "etcdserver: authentication failed, invalid user ID or password": AccessDenied,
    "etcdserver: user name is empty": AccessDenied,
    "etcdserver: mvcc: database space exceeded": QuotaExceeded,
    _COMPACTED_MESSAGE: Compacted,
}


def was_not_applied(error: RpcError) -> bool:
    """Whether the request certainly had no effect, so that another server can be tried."""
    return error.unprocessed or error.message in _NOT_APPLIED_MESSAGES


def is_response_lost(error: RpcError) -> bool:
    """Whether only the response has failed, so that the request may have taken effect."""
    return not error.unprocessed and error.message.startswith(LOST_RESPONSE_PREFIXES)


def is_transient(error: RpcError) -> bool:
    """Whether the same request may succeed later, or on another server."""
    return (
        error.code in _TRANSIENT_CODES
        or error.message in _CONTEXT_ERROR_MESSAGES
        or error.message == MEMORY_BUDGET_EXHAUSTED_MESSAGE
        or was_not_applied(error)
    )


def is_connection_failure(error: RpcError) -> bool:
    """Whether a request was sent, and its connection then broke or stayed silent."""
    is_lost = error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED) and not error.unprocessed
    return is_lost and not error.message.startswith("etcdserver: ")


def convert_error(error: Error, error_type: type[Error]) -> Error:
    """Return the same failure as another exception, because it means something else to the caller
    than it did for a single request."""
    converted = error_type(error.message, error.code)
    converted.endpoint = error.endpoint
    return converted


def to_client_error(error: RpcError, *, endpoint: str = "") -> Error:
    """Return the client's exception for a request that had no effect. For transient failures,
    ``endpoint`` is the server that failed."""
    code_name = Code(error.code).name if error.code in _GRPC_CODES else str(error.code)
    error_type = _ERROR_BY_MESSAGE.get(error.message)
    if error_type is None:
        if is_transient(error):
            error_type = Unavailable
        elif error.code in _DENIED_CODES:
            error_type = AccessDenied
        else:
            error_type = InvalidRequest
    message = error.message
    if endpoint.startswith("unix") and os.strerror(errno.EACCES) in message:
        message += ". Run all processes that share a store as the same user"
    client_error = error_type(message, code_name)
    client_error.endpoint = endpoint
    return client_error


# Before Python 3.12, ``in`` does not accept a number for an enum.
_GRPC_CODES: Final = frozenset(map(int, Code))
