"""What tests of the server's parts have in common: a store on disk, callers that remember."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum.common.types import ANONYMOUS
from kvorum.member.backend import Backend
from kvorum.member.lease.lessor import Lessor
from kvorum.member.mvcc.store import Store


class MessageRecordingCaller:
    """Remembers replies and the texts of failures."""

    principal = ANONYMOUS

    def __init__(self) -> None:
        self.responses: list[object] = []

    def reply(self, message: bytes) -> None:
        self.responses.append(message)

    def fail(self, code: int, message: str) -> None:
        self.responses.append(message)


class RecordingCaller:
    """Remembers what it was told: (0, bytes) for a reply, (code, text) for a failure."""

    principal = ANONYMOUS

    def __init__(self) -> None:
        self.responses: list[tuple[int, bytes | str]] = []

    def reply(self, message: bytes) -> None:
        self.responses.append((0, message))

    def fail(self, code: int, message: str) -> None:
        self.responses.append((int(code), message))

    @property
    def message(self) -> bytes:
        """The one reply."""
        ((code, message),) = self.responses
        assert code == 0, message
        assert isinstance(message, bytes)
        return message

    @property
    def error_message(self) -> str:
        """The one failure's text."""
        ((code, message),) = self.responses
        assert code != 0, message
        assert isinstance(message, str)
        return message


class StoreFixture:
    """A backend without a loop, with leases and a store on top."""

    def __init__(self, directory: Path) -> None:
        self.backend = Backend(directory / "kvorum.mdb")
        self.lessor = Lessor(
            lambda key, value: self.backend.put("lease", key, value),
            lambda key: self.backend.delete("lease", key),
        )
        self.lessor.restore(value for _, value in self.backend.range("lease", b"", None))
        self.store = Store(self.backend, self.lessor)
        self.store.restore()


@contextmanager
def open_store_fixture(directory: Path) -> Iterator[StoreFixture]:
    state = StoreFixture(directory)
    try:
        yield state
    finally:
        state.backend.close()
