"""Puts one made-up request after the other, and makes what it finds small."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from fuzz.case import DIFFERS, REFUSED, SILENT, WAITS, Case, Wrong
from fuzz.chance import Chance
from fuzz.door import Door
from fuzz.shrink import SECONDS, Row, shrink
from fuzz.world import World, Worlds
from tests.interop.differential.shrink import shrink as shrink_steps

ENDLESS: Final = 10**9
EPISODE: Final = 1000
"""Requests between two fresh starts."""
MAYBE_CHANCE: Final = (WAITS, REFUSED, DIFFERS, SILENT)
"""What counts only if it is seen twice: the machine may have been busy, or a lease's time over."""
TRIES: Final = 12
"""For finding out which earlier requests it takes."""


@dataclass(frozen=True, slots=True)
class Finding:
    """What went wrong, and the least that shows it."""

    door: str
    seed: int
    number: int
    wrong: Wrong
    cases: list[Case]
    again: bool
    """Whether it was seen a second time, on fresh servers."""
    seen_at: float
    """When it was first seen, on the monotonic clock."""

    def __str__(self) -> str:
        lines = [f"--seed {self.seed} --door {self.door}, request {self.number}: {self.wrong.kind}"]
        lines += [self.wrong.text, *(case.program() for case in self.cases)]
        return "\n".join(lines if self.again else [*lines, "(seen once, and not again)"])


@dataclass(slots=True)
class Hunt:
    """One door under one seed."""

    door: Door
    seed: int
    worlds: Worlds
    tell: Callable[[Finding], None]
    shrinking: float = SECONDS
    """For how long a finding's last request is made simpler."""
    known: set[tuple[str, str]] = field(default_factory=set)
    done: int = 0

    def go(self, count: int, until: float = float("inf")) -> None:
        """So many requests, if there is time for them."""
        while self.done < count and time.monotonic() < until:
            self._episode(min(EPISODE, count - self.done), until)

    def _episode(self, count: int, until: float) -> None:
        world, rows = self.worlds.fresh(), []
        for row, case in self._cases(count):
            rows.append(row)
            wrong = world.put(case)
            if wrong is not None and self._is_new(wrong):
                self._explain_all([(wrong, rows)])
                return
            if (wrong is not None and not world.usable()) or time.monotonic() > until:
                return

    def _explain_all(self, seen: list[tuple[Wrong, list[Row]]]) -> None:
        """Tell of a fault, and of others that show while it is made small."""
        for wrong, rows in seen:
            trial = _Trial(self.door, self.worlds, wrong)
            finding = self._explained(trial, rows)
            if finding.again or wrong.kind not in MAYBE_CHANCE:
                self.tell(finding)
            seen += [other for other in trial.others if self._is_new(other[0])]

    def _cases(self, count: int) -> Iterator[tuple[Row, Case]]:
        for _ in range(count):
            chance = Chance(random.Random(f"{self.seed} {self.door.name} {self.done}"))
            case = self.door.make(chance)
            self.done += 1
            yield chance.drawn, case

    def _is_new(self, wrong: Wrong) -> bool:
        sort = wrong.kind, wrong.sign
        if sort in self.known:
            return False
        self.known.add(sort)
        return True

    def _explained(self, trial: _Trial, rows: list[Row]) -> Finding:
        """The same with fewer requests, the last of them as simple as can be."""
        again, seen_at = True, time.monotonic()
        if trial.shows(rows[-1:]):
            rows = rows[-1:]
        elif trial.shows(rows):
            rows = shrink_steps(rows, trial.shows, TRIES)
        else:
            rows, again = rows[-1:], False
        if again:
            *before, last = rows
            rows = [*before, shrink(last, lambda row: trial.shows([*before, row]), self.shrinking)]
        cases = [self.door.make(Chance(given=row)) for row in rows]
        return Finding(self.door.name, self.seed, self.done - 1, trial.wrong, cases, again, seen_at)


class _Trial:
    """Whether requests show the same fault on servers that have seen nothing bad."""

    def __init__(self, door: Door, worlds: Worlds, wrong: Wrong) -> None:
        self._door = door
        self._worlds = worlds
        self.wrong = wrong
        self.others: list[tuple[Wrong, list[Row]]] = []
        self._world: World | None = None

    def shows(self, rows: list[Row]) -> bool:
        """On the servers that were used for the last trial, and if it does, on fresh ones, too:
        the trials before may have left something behind."""
        if self._world is not None and len(rows) == 1 and not self._once(self._world, rows):
            return False
        self._world = self._worlds.fresh()
        return self._once(self._world, rows)

    def _once(self, world: World, rows: list[Row]) -> bool:
        for row in rows:
            wrong = world.put(self._door.make(Chance(given=row)))
            if wrong is not None:
                break
        if not world.usable():
            self._world = None
        if wrong is not None and wrong[:2] == self.wrong[:2]:
            self.wrong = wrong
            return True
        if wrong is not None:
            self.others.append((wrong, rows))
        return False
