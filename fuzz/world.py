"""The interface of the fixtures that cases run against. Each target specifies its own fixture."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import NamedTuple, Protocol

from fuzz.case import FuzzCase, Violation
from fuzz.planted import build_command
from kvorum.testing.processes import ForkServerClient


class FixtureConfig(NamedTuple):
    """Settings for creating fixtures. Without `etcd_path`, only the comparison with etcd is
    skipped."""

    forkserver: ForkServerClient
    etcd_path: Path | None
    max_latency: float = 0.5
    """Maximum latency allowed for the canary client, in seconds."""
    mutation: str = ""
    """The name of the mutation to inject into members and command-line tools."""

    def build_command(self, name: str) -> list[str]:
        """Return the command prefix that runs ``kvorum``, ``kvorumctl`` or ``kvorumutl``."""
        return build_command(name, self.mutation)


class FuzzFixture(Protocol):
    """A set of servers that are ready for requests."""

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Run a case and return the violation, if any."""
        ...

    def is_usable(self) -> bool:
        """Return whether further cases would give meaningful results after a violation."""
        ...

    def close(self) -> None: ...


FixtureFactory = Callable[[Path, FixtureConfig], FuzzFixture]


class FixtureManager:
    """Creates fresh fixtures, keeping at most one open at a time."""

    def __init__(self, factory: FixtureFactory, directory: Path, config: FixtureConfig) -> None:
        self._factory = factory
        self._directory = directory
        self._config = config
        self._counter = count()
        self._current: FuzzFixture | None = None

    def create_fresh(self) -> FuzzFixture:
        """Close the current fixture and create a new one."""
        self.close()
        directory = self._directory / str(next(self._counter))
        directory.mkdir(parents=True)
        self._current = self._factory(directory, self._config)
        return self._current

    def close(self) -> None:
        if self._current is not None:
            self._current.close()
            self._current = None
