"""Shared fixtures for server tests: an on-disk store, and callers that record their responses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum._common.types import ANONYMOUS
from kvorum._member.backend import Backend
from kvorum._member.lease.lessor import Lessor
from kvorum._member.mvcc.store import Store


class MessageRecordingCaller:
    """A caller that records responses and error messages, without status codes."""

    principal = ANONYMOUS

    def __init__(self) -> None:
        self.responses: list[object] = []

    def reply(self, message: bytes) -> None:
        self.responses.append(message)

    def fail(self, code: int, message: str) -> None:
        self.responses.append(message)


class RecordingCaller:
    """A caller that records ``(0, bytes)`` for each response and ``(code, text)`` for each
    error."""

    principal = ANONYMOUS

    def __init__(self) -> None:
        self.responses: list[tuple[int, bytes | str]] = []

    def reply(self, message: bytes) -> None:
        self.responses.append((0, message))

    def fail(self, code: int, message: str) -> None:
        self.responses.append((int(code), message))

    @property
    def message(self) -> bytes:
        """The response that the caller received. There must be exactly one, and it must be a
        success."""
        ((code, message),) = self.responses
        assert code == 0, message
        assert isinstance(message, bytes)
        return message

    @property
    def error_message(self) -> str:
        """The error message that the caller received. There must be exactly one response, and it
        must be an error."""
        ((code, message),) = self.responses
        assert code != 0, message
        assert isinstance(message, str)
        return message


class StoreFixture:
    """A backend, a lessor and an MVCC store that run without an event loop."""

    def __init__(self, directory: Path) -> None:
        self.backend = Backend(directory / "kvorum.mdb")
        self.lessor = Lessor(
            lambda key, value: self.backend.put("lease", key, value),
            lambda key: self.backend.delete("lease", key),
        )
        self.lessor.restore(value for _, value in self.backend.range("lease", b"", None))
        self.store = Store(self.backend)
        self.store.restore()


@contextmanager
def open_store_fixture(directory: Path) -> Iterator[StoreFixture]:
    state = StoreFixture(directory)
    try:
        yield state
    finally:
        state.backend.close()
