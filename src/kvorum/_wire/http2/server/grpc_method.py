"""A gRPC method of a server, with its counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

_STATUS_CODE_COUNT = 17  # gRPC's status codes are 0 to 16
MAX_CLIENT_VERSIONS = 64
MAX_VERSION_LENGTH = 32
"""Maximum number of client versions to count separately, and the maximum length of their names. All
others count as "other", because clients can send any text, which must not fill the memory."""

NEVER_SAMPLE: Final = -1
"""Value of ``CallCounter.next_sample`` if no call is to be sampled."""


class CallCounter:
    """Counts the calls started by clients of one version. A call is sampled if ``started`` equals
    ``next_sample`` when it starts."""

    def __init__(self, next_sample: int = NEVER_SAMPLE) -> None:
        self.started = 0
        self.next_sample = next_sample


class ObservedCall(Protocol):
    """What a method's observer may read. `ServerCall` implements it."""

    @property
    def path(self) -> str: ...
    @property
    def peer(self) -> str: ...
    @property
    def metadata(self) -> list[tuple[str, str]]: ...
    @property
    def code(self) -> int:
        """The status, once the call has ended."""


class GrpcMethod:
    """A gRPC method. The handler of a unary method is called as ``handler(call, message)`` when the
    request is complete. The handler of a ``streaming`` method is called as ``handler(call)`` when
    the headers have arrived, and sets the call's callbacks. Neither is called for a call that has
    already ended.

    In a member, `service_registry.build_method_table` creates the methods. `InterceptorChain`, the
    call metrics and tracing then wrap their ``handler``.

    The counters are plain ints, and are read by /metrics: ``started`` calls, ``handled[code]``
    completed calls by status, and ``received`` and ``sent`` messages. ``versions`` contains the
    started calls by client version. Cached request headers contain their ``CallCounter``, so that
    calls do not need a lookup.

    ``observer`` is optional. It is called for each call that starts, and returns a function that is
    called when the call has ended.

    ``sampler`` is also optional, and is called in the same way, but only for calls that are due. It
    also receives their `CallCounter`, in which it sets the next call to sample. So
    other calls have no overhead. The function that it returns is called with the
    ``InstrumentedServerCall``. Set ``sampler`` before the first call.
    """

    def __init__(self, handler: Callable[..., Any], streaming: bool = False) -> None:
        self.handler = handler
        self.streaming = streaming
        self.versions: dict[str, CallCounter] = {}
        self.handled = [0] * _STATUS_CODE_COUNT
        self.received = 0
        self.sent = 0
        self.observer: Callable[[ObservedCall], Callable[[], None]] | None = None
        self.sampler: Callable[[Any, CallCounter], Callable[[Any], None]] | None = None

    @property
    def started(self) -> int:
        return sum(counter.started for counter in self.versions.values())

    def counter_for_version(self, version: str) -> CallCounter:
        """Return the counter for clients of this version."""
        counter = self.versions.get(version)
        if counter is None:
            if len(self.versions) >= MAX_CLIENT_VERSIONS or len(version) > MAX_VERSION_LENGTH:
                version = "other"
            next_sample = NEVER_SAMPLE if self.sampler is None else 0
            counter = self.versions.setdefault(version, CallCounter(next_sample))
        return counter

    def __repr__(self) -> str:
        kind = "streaming" if self.streaming else "unary"
        return f"<Method {kind} started={self.started} handled={sum(self.handled)}>"
