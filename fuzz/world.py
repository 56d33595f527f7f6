"""What requests are put to. Every door says which world it needs."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import NamedTuple, Protocol

from fuzz.case import FuzzCase, Violation
from fuzz.planted import build_command
from kvorum.testing.processes import ForkServerClient


class FixtureConfig(NamedTuple):
    """What worlds are made of. Without a reference nothing is compared, but all else holds."""

    forkserver: ForkServerClient
    etcd_path: Path | None
    max_latency: float = 0.5
    """Seconds that an honest client may have to wait."""
    mutation: str = ""
    """What is planted into members and programs."""

    def build_command(self, name: str) -> list[str]:
        """How a command of ``kvorum``, ``kvorumctl`` or ``kvorumutl`` begins."""
        return build_command(name, self.mutation)


class FuzzFixture(Protocol):
    """Servers, ready to be asked."""

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Do what the case says, and tell what is wrong then."""
        ...

    def is_usable(self) -> bool:
        """Whether what comes after a fault would say anything."""
        ...

    def close(self) -> None: ...


FixtureFactory = Callable[[Path, FixtureConfig], FuzzFixture]


class FixtureManager:
    """Fresh ones, one at a time."""

    def __init__(self, factory: FixtureFactory, directory: Path, config: FixtureConfig) -> None:
        self._factory = factory
        self._directory = directory
        self._config = config
        self._counter = count()
        self._current: FuzzFixture | None = None

    def create_fresh(self) -> FuzzFixture:
        """One that nobody has asked anything; the last one ends."""
        self.close()
        directory = self._directory / str(next(self._counter))
        directory.mkdir(parents=True)
        self._current = self._factory(directory, self._config)
        return self._current

    def close(self) -> None:
        if self._current is not None:
            self._current.close()
            self._current = None
