"""Answers that come in parts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")


def flat(parts: Iterable[Iterable[T]]) -> list[T]:
    """What is in the parts, in their order."""
    return [item for part in parts for item in part]
