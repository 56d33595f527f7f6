"""Tells a feature's keys from others that happen to be below its name.

Names can nest, so the prefix ``mail/jobs/`` has the jobs of the queue ``mail``, and all keys of the
queue ``mail/jobs``. A key therefore only counts if the rest of its name has the expected shape.
Each feature declares its folders once, in `layouts`, for itself and for `survey`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.client import Entry

E = TypeVar("E", bound=Entry[Any])

LEASE_ID: Final = "-?[0-9a-f]{1,16}"
REVISION: Final = "[0-9a-f]{16}"


class Folder(NamedTuple):
    """The keys of one kind: ``prefix``, which ends with a slash, and a *leaf* that matches the
    regular expression ``shape``."""

    prefix: str
    shape: str

    @property
    def end(self) -> str:
        """The first key after those with the prefix."""
        return self.prefix.removesuffix("/") + "0"

    def make_key(self, leaf: str) -> str:
        assert re.fullmatch(self.shape, leaf), leaf
        return self.prefix + leaf

    def get_leaf(self, key: str) -> str:
        return key.removeprefix(self.prefix)

    def owns(self, key: str) -> bool:
        return key.startswith(self.prefix) and bool(re.fullmatch(self.shape, self.get_leaf(key)))

    def select(self, entries: Iterable[E]) -> list[E]:
        return [entry for entry in entries if self.owns(entry.key)]
