"""What every way in has."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from fuzz.case import FuzzCase
from fuzz.chance import ChoiceSource
from fuzz.world import FixtureConfig, FuzzFixture


class FuzzTarget(Protocol):
    """A way in: makes up requests for a world of its own kind."""

    name: str

    def create_fixture(self, directory: Path, config: FixtureConfig) -> FuzzFixture: ...

    def generate_case(self, choices: ChoiceSource) -> FuzzCase: ...
