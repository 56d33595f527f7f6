"""The steps of a call, which the async and the blocking client share.

A `Plan` is a generator that yields what to send and receives the response, so the two clients
differ only in how they send and wait.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

from kvorum.client.errors import is_connection_failure

if TYPE_CHECKING:
    from kvorum._wire.http2.core.grpc_headers import RpcError
    from kvorum._wire.net.urls import URL

T = TypeVar("T")

Metadata: TypeAlias = tuple[tuple[str, str], ...]

KEEP_STREAM_OPEN: Final = 0


class Endpoint:
    """The address of a server."""

    __slots__ = (
        "broken_at",
        "cancelled_at",
        "is_configured",
        "is_verified",
        "reliable_progress",
        "silent_seconds",
        "url",
    )

    def __init__(self, url: URL, *, is_configured: bool) -> None:
        self.url = url
        self.is_configured = is_configured
        self.is_verified = is_configured
        """Whether a member of this cluster is known to respond there. An address that members
        advertise, such as localhost, may lead to a different cluster from here."""
        self.broken_at = 0.0
        """When a connection last broke or went silent, on the monotonic clock. Older connections
        must then show that they work, because a reboot or a firewall may have ended all of them."""
        self.cancelled_at = self.silent_seconds = 0.0
        """When a call was last cancelled, and how long such calls have waited since a response."""
        self.reliable_progress: dict[int, bool] = {}
        """By member ID, whether watches can trust the member's responses to progress requests."""

    def record_failure(self, error: RpcError, sent_at: float) -> bool:
        """Record the error of a request. Return whether it is the first sign that the current
        connections are broken."""
        if sent_at < self.broken_at or not is_connection_failure(error):
            return False
        self.broken_at = monotonic()
        self.reliable_progress.clear()  # the server may return with another version
        return True

    def __str__(self) -> str:
        return str(self.url)


class PipelinedCall:
    """A request that is sent together with another one, so that the server syncs both at once. It
    may apply them in any order."""

    __slots__ = ("message", "path", "response")

    def __init__(self, path: str, message: bytes) -> None:
        self.path = path
        self.message = message
        self.response: bytes | None = None
        """Stays None after any failure, so the request must be safe to repeat."""


class OverlappedWork(Generic[T]):
    """A short computation that the client does while the server handles a request."""

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute = compute
        self._outcome: tuple[T] | Exception | None = None

    def run(self) -> None:
        """Do the work unless it is done. An error is kept for `get_result`, because the response
        must still be received."""
        if self._outcome is None:
            try:
                self._outcome = (self._compute(),)
            except Exception as error:
                self._outcome = error

    def get_result(self) -> T:
        self.run()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        assert self._outcome is not None
        return self._outcome[0]


Companion: TypeAlias = PipelinedCall | OverlappedWork[Any] | None


class RpcAttemptStep(NamedTuple):
    """One attempt at a call. The result is the response in bytes, or an RpcError."""

    endpoint: Endpoint
    path: str
    message: bytes
    timeout: float
    metadata: Metadata = ()
    response_count: int = 1
    """How many responses to wait for. If there are several, this is a streaming call, which is
    cancelled after the last of them, and that is the result. With `KEEP_STREAM_OPEN`, the result is
    the call and its first response."""
    half_close: bool = False
    """Whether a streaming call has only this request. Some servers start only when they know
    that."""
    companion: Companion = None
    """Only for calls with one response."""

    def subtract_time_since(self, started_at: float) -> RpcAttemptStep:
        """Return this step with the time that is left after connecting."""
        return self._replace(timeout=max(self.timeout - (monotonic() - started_at), 0.001))


class SleepStep(NamedTuple):
    """Wait for this many seconds."""

    seconds: float


PAUSE: Final = SleepStep(0)
"""Only lets other tasks or greenlets run."""


class DetachedStep(NamedTuple):
    """Start a plan that other calls need too, and wait for it for at most this many seconds. It
    continues if the call times out or is cancelled."""

    plan: Plan[None]
    seconds: float
    may_overrun: bool
    """Whether the plan may need more than ``seconds``."""


class DeadlineExceeded(Exception):
    """Raised when a deadline has passed."""


Plan: TypeAlias = Generator[RpcAttemptStep | SleepStep | DetachedStep, Any, T]
