"""The interface that every fuzz target implements."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from fuzz.fixtures.base import FixtureConfig, FuzzFixture
from fuzz.fuzz_case import FuzzCase
from fuzz.replayable_random_source import ReplayableRandomSource


class FuzzTarget(Protocol):
    """An entry point to fuzz. It generates cases and creates the fixture that they run against."""

    name: str

    def create_fixture(self, directory: Path, config: FixtureConfig) -> FuzzFixture: ...

    def generate_case(self, choices: ReplayableRandomSource) -> FuzzCase: ...
