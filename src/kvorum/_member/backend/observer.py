"""What a backend reports to its owner."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Protocol

from kvorum._common import errors
from kvorum._member.backend.errors import BackendError, CorruptRecordError


class BackendObserver(Protocol):
    """Receives the events of a `Backend`, on the event loop unless stated otherwise."""

    def before_commit(self) -> None:
        """A commit is about to take the pending writes. This can add more."""

    def after_commit(self) -> None:
        """A commit has finished or the file was replaced, so its size may have changed."""

    def on_fatal_error(self, error: BaseException) -> None:
        """Stop the member. After a `CommitError`, nothing is committed any more."""

    def on_corruption(self, error: BackendError) -> None:
        """A read, in any thread, is about to raise ``error``."""

    def wait_for_repair(self, error: CorruptRecordError) -> Awaitable[None]:
        """Wait until corrupt records can be read. Raises errors.CorruptRecord if they cannot be
        repaired."""

    def record_backend_latency(self, operation: str, seconds: float) -> None:
        """Record the duration of a commit, defrag, hash, hash_rev or snapshot."""


class NullObserver(BackendObserver):
    """The observer of a backend without a server, as in tools. Errors are only raised."""

    def before_commit(self) -> None: ...
    def after_commit(self) -> None: ...
    def on_fatal_error(self, error: BaseException) -> None: ...
    def on_corruption(self, error: BackendError) -> None: ...
    def record_backend_latency(self, operation: str, seconds: float) -> None: ...

    async def wait_for_repair(self, error: CorruptRecordError) -> None:
        raise errors.CorruptRecord from error
