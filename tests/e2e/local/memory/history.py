"""Checks the journals of `worker` against the store's history.

A read must return the state at one revision. That revision is at least the newest one that anybody
had learned of before the read began, and is older than each write that began after the read ended.

Of a run of equal results, only the first and the last read are checked. A record is current for one
stretch of time, so that covers the reads between them. Only a missing key can be missing again.
"""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import accumulate
from math import inf

from tests.e2e.local.memory.probes import summarize


class History:
    """All changes since ``start``, which is the result of reading all keys."""

    def __init__(self, start):
        self.first_revision = self.revision = start.revision
        self._changes = defaultdict(lambda: ([start.revision], [0]))
        """For each key, the revisions at which it changed, and its summaries from then on."""
        for key, entry in start.found.items():
            self._changes[key][1][0] = summarize(entry)
        self.expiries = {}
        """For the revision of a write, the time from which no read may return it."""

    def add(self, event):
        revisions, summaries = self._changes[event.key]
        revisions.append(event.revision)
        summaries.append(summarize(event.entry))
        self.revision = event.revision

    def find_revision(self, key, summary, oldest):
        """Return the first revision from ``oldest`` on at which the key has this summary."""
        revisions, summaries = self._changes[key]
        for index in range(bisect_right(revisions, oldest) - 1, len(revisions)):
            if summaries[index] == summary:
                return max(revisions[index], oldest)
        return inf


def load_journals(paths):
    """Return the records by their kind. A last line may be incomplete."""
    records = defaultdict(list)
    for path in paths:
        lines = path.read_text().split("\n")[:-1]
        for kind, *fields in json.loads(f"[{','.join(lines)}]"):
            records[kind].append(fields)
    return records


def check(records, history):
    """Raise AssertionError for the first read that is not linearizable."""
    begun = sorted(records["begun"])
    begin_times = [time for time, _ in begun]
    not_begun = [*accumulate((revision for _, revision in reversed(begun)), min, initial=inf)][::-1]
    learned_times, learned = [-inf], [history.first_revision]
    for end, revision, read in _sort_by_end(records):
        if read:
            oldest = learned[bisect_left(learned_times, read[0]) - 1]
            revision = _check_read(history, oldest, revision, *read)
            assert revision < not_begun[bisect_right(begin_times, end)], f"from the future: {read}"
        if revision > learned[-1]:
            learned_times.append(end)
            learned.append(revision)


def _sort_by_end(records):
    events = [(time, revision, None) for time, revision in records["learned"]]
    for keys, summaries, revision, first, last, count in records["read"]:
        for start, end in (first, last)[:count]:
            events.append((end, revision, (start, keys, summaries)))
    return sorted(events, key=lambda event: event[0])


def _check_read(history, oldest, revision, start, keys, summaries):
    """Return the oldest revision that explains a read. Only a read of several keys names one."""
    read = f"{keys} of the revisions {[summary >> 32 for summary in summaries]} at {start}"
    for summary in summaries:
        assert start < history.expiries.get(summary >> 32, inf), f"an expired key: {read}"
    if not revision:
        revision = history.find_revision(keys[0], summaries[0], oldest)
    assert oldest <= revision < inf, f"old or wrong: {read}, but {oldest} was known"
    for key, summary in zip(keys, summaries, strict=True):
        found = history.find_revision(key, summary, revision)
        assert found == revision, f"not one revision: {read}, as {revision}"
    return revision
