"""The types of fake API responses, and the time at which a browser shows them by default."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

Json = dict[str, Any]
FakeResponses = dict[str, Json | Callable[[Json], Json] | tuple[int, str]]
"""Maps each API method to one of three things: a fixed response, a function that builds a response
from the request, or an (error code, message) pair."""


HEALTHY_TIME = datetime(2026, 12, 20, 10, 22, 8, tzinfo=UTC)
"""The current time in the healthy scenario."""
