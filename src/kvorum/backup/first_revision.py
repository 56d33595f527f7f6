"""Chooses the revision at which restored data continues, so that no lock token is used twice.

Starting far above the backup is not enough. If the same backup was restored before, nothing may be
left that shows how far that store got. So a restore also starts above the *clock's revision*, which
grows faster than any store can write.
"""

from __future__ import annotations

import time
from typing import Final

from kvorum.backup.lineage import REVISION_BUMP

_EPOCH: Final = 1_577_836_800
"""The start of 2020. Revisions stay below 2**52, which JSON's numbers can hold, for 140 years."""
_REVISIONS_PER_SECOND: Final = 1_000_000


def get_clock_revision(unix_time: float | None = None) -> int:
    """Return the clock's revision at a time, or now."""
    now = time.time()
    seconds = min(now, now if unix_time is None else unix_time) - _EPOCH
    return max(0, int(seconds * _REVISIONS_PER_SECOND))


def choose_first_revision(highest: int, saved_at: float, bump: int = REVISION_BUMP) -> int:
    """Return a revision that is at least ``bump`` above a backup's ``highest`` one, and that grows
    with the clock. ``saved_at`` is when the backup was written."""
    # Data that was restored just before its backup is ahead of the clock, and keeps that lead.
    lead = max(0, highest + bump - get_clock_revision(saved_at))
    return get_clock_revision() + lead
