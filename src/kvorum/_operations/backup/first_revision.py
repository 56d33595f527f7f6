"""Chooses the revision at which restored data continues, so that no lock token is used twice.

Starting far above the backup is not enough. If this or another backup was restored before, nothing
may be left that shows how far that store got. So a restore starts at the *clock's revision*, which
grows faster than any store writes. Every store then stays below the clock, and every later restore
starts above all of them. That is why a restore must not add anything to the clock's revision.

Data can still be ahead of the clock, if a clock was wrong or somebody has raised the revision.
"""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from kvorum._operations.backup.lineage import REVISION_BUMP


class _Clock(NamedTuple):
    epoch: int
    revisions_per_second: int

    def get_revision(self, unix_time: float) -> int:
        return max(0, int((unix_time - self.epoch) * self.revisions_per_second))


_START_OF_2020: Final = 1_577_836_800
_CLOCK: Final = _Clock(_START_OF_2020, 100_000)
"""Revisions have 14 digits until 2051. Lua, and so OpenResty's clients, round longer numbers."""
_FIRST_LONG_REVISION: Final = 10**14
_LONG_CLOCK: Final = _Clock(_START_OF_2020 - 10_000, 1_000_000)
"""The clock of data with 15 digits, as 1.0.0rc1 has restored it. Each of its restores could get a
billion further ahead of the clock, so this one starts ten billion higher. Its revisions stay below
2**52, which JSON's numbers can hold, for 140 years."""


def choose_first_revision(highest: int, saved_at: float, bump: int = REVISION_BUMP) -> int:
    """Return a revision above ``highest`` that grows with the clock. The data was saved at or
    before the Unix time ``saved_at``. If it was ahead of the clock then, it keeps that lead, and
    ``bump`` is added for the writes that it lacks."""
    clock, now = _CLOCK if highest < _FIRST_LONG_REVISION else _LONG_CLOCK, time.time()
    lead = highest - clock.get_revision(min(saved_at, now))
    return clock.get_revision(now) + (lead + bump if lead >= 0 else 0)
