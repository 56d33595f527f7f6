"""The types that all modules in this package share.

They include limits, flags, and the interfaces of the store and the transport. A change is a
`store_reader.KeyChange`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, NewType, Protocol, TypeAlias

from kvorum._common.types import Revision, RevKey
from kvorum._member.mvcc.store_reader import KeyChange

WatchID = NewType("WatchID", int)
"""The ID of a watch on its stream, a signed 64-bit number. In a request, 0 asks for a new ID."""

NO_WATCH: Final = WatchID(-1)
"""The ID in replies that concern either no watch of a stream or all of them."""


HeaderEncoder: TypeAlias = Callable[[Revision], bytes]
"""Encodes the header field of a response with a given revision. 0 omits the revision."""

WatchAuthorizer: TypeAlias = Callable[[bytes, bytes], str | None]
"""Returns why a client cannot watch (key, range_end), or None if it can."""

OPEN_END: Final = b""
"""The ``end`` of a watch on all keys from ``key`` on. For a watch on a single key, it is None."""

PREV_KV: Final = 1
NO_PUT: Final = 2
NO_DELETE: Final = 4
FRAGMENT: Final = 8
"""These four are the bits of `Watcher.flags`, which represent the options chosen by the client.

Watchers of the same key or range and the same flags receive the same bytes.
"""


class WatchSink(Protocol):
    """The part of the transport that accepts the responses of one Watch call. `_GrpcWatchSink` in
    `api.rpc.watch` implements it with a `ServerCall`.

    ``send`` never blocks, refuses a message or raises an exception. ``writable`` says whether to
    send a message of this size now. Once false, it stays false for all sizes until the
    transport calls the stream's ``on_writable``. If ``send`` finds that the connection is broken or
    its buffer is too full, it can immediately close this stream and others. It must not call
    anything else.
    """

    def send(self, message: bytes) -> None: ...
    def writable(self, size: int) -> bool: ...
    def retain(self, size: int) -> str | None:
        """Count the bytes of a new watch, or return why there is no memory for it."""

    def release(self, size: int) -> None:
        """Stop counting a watch. This is not called for the watches of a closed stream."""

    def abort(self) -> None:
        """End the call with an error. The stream is closed."""


class WatchStore(Protocol):
    """The part of the store that the hub needs. `Store` implements it, mostly in `StoreReader`."""

    @property
    def rev(self) -> Revision:
        """The revision of the last completed transaction."""

    @property
    def compact_rev(self) -> Revision:
        """The compaction revision, below which no watch can start.

        Less than 1 if there was no compaction.
        """

    @property
    def intact_rev(self) -> Revision:
        """The revision from which no history has been deleted yet. At most `compact_rev`."""

    def history(self, first: Revision, last: Revision, after: bytes = b"") -> Iterator[KeyChange]:
        """Iterate over the changes of the revisions first..last (inclusive), in revision order.
        ``after`` continues an iteration after that change.

        The last element of each change can be None even if the key existed before. The iteration
        must finish before anything else happens to the store.
        """

    def kv_at(self, key: bytes, rev: Revision) -> bytes | None:
        """Return the record of ``key`` at revision ``rev``, or None if there is none."""

    def kv_by_rev(self, rev_key: RevKey) -> bytes | None:
        """Return the record stored under ``rev_key``, or None if it is compacted."""


class WatchLimits(NamedTuple):
    """Limits on the work and memory for watches."""

    response_bytes: int = 1 << 20
    """Events of several revisions can share a response up to this size, in bytes.

    This is less than the 4 MiB that gRPC clients accept by default, and leaves space for one
    revision of the default maximum request size.
    """
    fragment_bytes: int = 2 << 20
    """The size at which a response is split for watches that have requested fragments, in bytes.

    This is etcd's --max-request-bytes (1.5 MiB) plus its overhead of 512 KiB.
    """
    revision_bytes: int = 64 << 20
    """The maximum size of one revision's events, which are one response. A watch that needs more
    ends as if the revision was compacted, after which clients read the current state."""
    step_bytes: int = 32 << 20
    """How many bytes one batch of changes, or one step of catching up, encodes and sends. This
    takes about 10 ms. The remaining watchers follow in later steps."""
    step_slices: int = 10
    """The maximum number of history slices in one step of catching up. A step reads one slice, plus
    twice as much as writes have added since the previous step."""
    slice_matches: int = 4000
    """How many matches between a change and a watched range count as the work of one slice."""
    slice_changes: int = 400
    """How many changes a slice has. Reading it takes about 2 ms on the event loop."""
    slice_bytes: int = 1 << 20
    """How many bytes a slice has. What does not fit into a client's backlog has to be read again.

    The revision that reaches this limit or `slice_changes` is still read completely, unless it
    has more than `step_slices` slices. Then it is a `LargeRevision`.
    """
    slice_watchers: int = 512
    """How many watchers one slice serves, as in etcd."""
    unblock_watchers: int = 128
    """How many watchers of one stream continue at a time.

    If a sink is full again after a few messages, there must be no need to go through all watchers
    that wait for it.
    """
    closing_watchers: int = 256
    """How many watchers of a closed stream are removed in one step, which takes about 2 ms."""
    progress_interval: float = 600.0
    """The time between two progress notifications of a watch without events, in seconds."""
    progress_per_tick: int = 1000
    """How many progress notifications one tick sends.

    This takes a few milliseconds on the event loop. The rest follows immediately.
    """
