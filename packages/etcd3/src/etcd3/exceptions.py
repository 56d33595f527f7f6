"""python-etcd3's exceptions. Their ``__cause__`` is the more detailed error from Kvorum's
client."""

from __future__ import annotations

from enum import Enum


class Etcd3Exception(Exception):
    """The base class for all exceptions in this module except `RpcError`."""


class ConnectionFailedError(Etcd3Exception):
    """Raised when no server could handle a request. If ``__cause__`` is `kvorum.OutcomeUnknown`,
    the request may still have taken effect."""


class ConnectionTimeoutError(Etcd3Exception):
    """Raised when the response did not arrive in time. The request may still take effect."""


class InternalServerError(Etcd3Exception):
    """Raised when a server reports an internal error."""


class NoServerAvailableError(Etcd3Exception):
    """This exception is never raised, because failed servers are always retried. It exists for
    compatibility with code that catches it."""


class PreconditionFailedError(Etcd3Exception):
    """Raised when a request is not valid in the cluster's current state, for example because the
    lease ID is already in use."""


class RevisionCompactedError(Etcd3Exception):
    """Raised when a watch needs history that has been compacted."""

    def __init__(self, compacted_revision: int) -> None:
        super().__init__(compacted_revision)
        self.compacted_revision = compacted_revision
        """The oldest revision at which a watch can start."""

    def __str__(self) -> str:
        return f"the history before revision {self.compacted_revision} has been compacted"


class WatchTimedOut(Etcd3Exception):
    """Raised when a watch could not be created in time, or when no event arrived in time."""


class RpcError(Exception):
    """Raised when a server rejects a request and no more specific exception applies, for example
    when permission is denied.

    python-etcd3 raises ``grpc.RpcError`` in these cases. If the program has imported ``grpc``, the
    exception is also an instance of that class, so existing handlers continue to work.
    """

    def __init__(self, code: Enum, details: str) -> None:
        super().__init__(code, details)
        self._code = code
        self._details = details

    def code(self) -> Enum:
        """Return the gRPC status. It is a ``grpc.StatusCode`` if ``grpc`` has been imported."""
        return self._code

    def details(self) -> str:
        """Return the server's error message."""
        return self._details

    def __str__(self) -> str:
        return f"{self._code.name}: {self._details}"
