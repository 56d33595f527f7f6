"""The content of a CPU or memory profile."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

MAX_STACKS: Final = 20_000
"""Maximum number of different stacks. Samples of further stacks are attributed to
`OVERFLOW_STACK`."""


class StackFrame(NamedTuple):
    """A function, or another item with a count. ``line`` is the line where it starts."""

    name: str
    file: str = ""
    line: int = 0


Stack = tuple[StackFrame, ...]
"""From the outermost to the innermost call."""

OVERFLOW_STACK: Final = (StackFrame("others"),)


@dataclass(slots=True)
class Profile:
    """The samples of each stack: ``stacks`` has their count, and their amount in ``unit``.
    ``count_name`` and ``amount_name`` are the names of these values in Go's profiles."""

    count_name: str
    amount_name: str
    unit: str
    stacks: dict[Stack, list[int]] = field(default_factory=dict)
    seconds: float = 0.0
    period: int = 0
    """The interval between two samples in ``unit``, if they were taken regularly."""
    comments: list[str] = field(default_factory=list)
    """Comments for the reader, one sentence each. ``go tool pprof -comments`` shows them."""

    def add(self, stack: Stack, count: int, amount: int) -> None:
        """Add samples of a stack."""
        if stack not in self.stacks and len(self.stacks) >= MAX_STACKS:
            stack = OVERFLOW_STACK
        values = self.stacks.setdefault(stack, [0, 0])
        values[0] += count
        values[1] += amount
