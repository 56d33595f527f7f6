"""Flattens results that are returned in chunks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")


def flatten_chunks(chunks: Iterable[Iterable[T]]) -> list[T]:
    """Return the items of all chunks, in order."""
    return [item for chunk in chunks for item in chunk]
