"""A gRPC method of a server, with its counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from kvorum.common.h2.server.call import Call

_CODES = 17  # gRPC's status codes are 0 to 16
MAX_VERSIONS = 64
MAX_VERSION_SIZE = 32
"""Maximum number of client versions to count separately, and the maximum length of their names. All
others count as "other", because clients can send any text, which must not fill the memory."""

NEVER: Final = -1
"""Value of ``Tally.due`` if no call is to be sampled."""


class Tally:
    """Counts the calls started by clients of one version. A call is sampled if ``started`` equals
    ``due`` when it starts."""

    def __init__(self, due: int = NEVER) -> None:
        self.started = 0
        self.due = due


class Method:
    """A gRPC method. The handler of a unary method is called as ``handler(call, message)`` when the
    request is complete. The handler of a ``streaming`` method is called as ``handler(call)`` when
    the headers have arrived, and sets the call's callbacks. Neither is called for a call that has
    already ended.

    The counters are plain ints, and are read by /metrics: ``started`` calls, ``handled[code]``
    completed calls by status, and ``received`` and ``sent`` messages. ``versions`` contains the
    started calls by client version. Each cached request head contains its ``Tally``, so that calls
    do not need a lookup.

    ``watch`` is optional. It is called for each call that starts, and returns a function that is
    called when the call has ended.

    ``sample`` is also optional, and is called in the same way, but only for calls that are due. It
    also receives their `Tally`, in which it sets the next call to sample. So other calls have no
    overhead. The function that it returns is called with the ``ObservedCall``. Set ``sample``
    before the first call.
    """

    def __init__(self, handler: Callable[..., Any], streaming: bool = False) -> None:
        self.handler = handler
        self.streaming = streaming
        self.versions: dict[str, Tally] = {}
        self.handled = [0] * _CODES
        self.received = 0
        self.sent = 0
        self.watch: Callable[[Call], Callable[[], None]] | None = None
        self.sample: Callable[[Any, Tally], Callable[[Any], None]] | None = None

    @property
    def started(self) -> int:
        return sum(tally.started for tally in self.versions.values())

    def tally(self, version: str) -> Tally:
        """Return the counter for clients of this version."""
        known = self.versions.get(version)
        if known is None:
            if len(self.versions) >= MAX_VERSIONS or len(version) > MAX_VERSION_SIZE:
                version = "other"
            due = NEVER if self.sample is None else 0
            known = self.versions.setdefault(version, Tally(due))
        return known

    def __repr__(self) -> str:
        kind = "streaming" if self.streaming else "unary"
        return f"<Method {kind} started={self.started} handled={sum(self.handled)}>"


UnaryHandler = Callable[["Call", bytes], None]
