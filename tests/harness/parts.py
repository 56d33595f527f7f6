"""Answers that come in parts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")


def flatten_chunks(chunks: Iterable[Iterable[T]]) -> list[T]:
    """What is in the parts, in their order."""
    return [item for chunk in chunks for item in chunk]
