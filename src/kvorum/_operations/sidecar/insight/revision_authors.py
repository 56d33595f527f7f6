"""Records who wrote each revision, and when.

The log contains the user but not the time, and the database contains neither. So each member
records both for the revisions that it applies. Memory is limited, so old records are deleted. After
a restart, they come from `kvorum._member.ipc.author_log`. Only the member that received a request
knows the client's address.

A time is recorded only if it is certain to be the time of the write. A member that was down, cut
off or paused receives old entries late, and records their times as unknown.
"""

from __future__ import annotations

import marshal
import zlib
from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvorum._member.ipc.author_log import AuthorRecord
from kvorum._member.ipc.key_truncation import EMPTY_LABEL, Label, truncate_label
from kvorum._member.ipc.sidecar_messages import ServerActivityReport

TIME_RESOLUTION_MS: Final = 1000
"""Milliseconds. Writes within a second of each other share the time of the first one."""
MAX_TIMESTAMPS: Final = 1 << 17
"""Maximum number of times to keep. They take 2 MiB, and last for a day and a half if there are
writes in every second."""
REVISIONS_PER_BLOCK: Final = 4096
"""Number of revisions whose writers are compressed together. They take 60 bytes with a single
writer, or 4 KiB with a hundred writers in random order."""
MAX_COMPRESSED_BYTES: Final = 2 << 20
"""Maximum size of all compressed blocks in bytes."""
_UNKNOWN_WRITER: Final = 0


class RevisionAuthorInfo(NamedTuple):
    """What is known about one revision. Unknown fields are None.

    ``time`` is in Unix milliseconds. An empty ``user`` is an unauthenticated client.
    """

    time: int | None
    user: str | None
    address: str | None


class SameAuthorRevisionRun(NamedTuple):
    """Revisions that the same user wrote at about the same time. The run starts at ``revision`` and
    ends before the next run. Unknown fields are None."""

    revision: int
    time: int | None
    user: str | None


class RevisionAuthorTracker:
    """The table of all revisions that the server has reported."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._times = _RevisionTimeTable()
        self._authors = _RevisionAuthorTable()
        self._latest_revision = self._latest_time = 0

    def observe(self, report: ServerActivityReport | AuthorRecord) -> None:
        """Add the writes in a report. Known revisions are skipped: they are in both the files and
        the reports, and a member applies its latest entries again after a crash."""
        for writes in report.writes:
            is_known = writes.first_revision <= self._latest_revision
            if is_known and writes.is_timely and writes.time > self._latest_time:
                self._reset()  # the data was rolled back, so these are other revisions
            self._mark_unknown_up_to(writes.first_revision - 1, report.time)
            known_count = self._latest_revision + 1 - writes.first_revision
            if writer_ids := array("H", writes.writer_indexes)[known_count:]:
                self._times.record(
                    self._latest_revision + 1, writes.time, is_exact=writes.is_timely
                )
                self._authors.record(writer_ids, writes.writers)
                self._latest_revision += len(writer_ids)
        self._latest_time = max(self._latest_time, int(report.time * 1000))
        # The leader may have sent a snapshot, or the sidecar did not get some reports.
        self._mark_unknown_up_to(report.revision, report.time)

    def _mark_unknown_up_to(self, newest: int, time: float) -> None:
        """Mark the revisions up to this one as unknown."""
        if newest > self._latest_revision:
            self._times.record(self._latest_revision + 1, int(time * 1000), is_exact=False)
            self._authors.mark_unknown_up_to(newest)
            self._latest_revision = newest

    def get(self, revision: int) -> RevisionAuthorInfo:
        """Return who wrote a revision, and when."""
        if not 0 < revision <= self._latest_revision:
            return RevisionAuthorInfo(None, None, None)
        return RevisionAuthorInfo(self._times.get(revision), *self._authors.get(revision))

    def get_time_bound(self, revision: int) -> int | None:
        """Return a time in Unix milliseconds by which a revision had been written, also if the
        exact one is unknown."""
        return self._times.get_bound(revision) if revision <= self._latest_revision else None

    def iter_author_runs(self, first: int, last: int) -> Iterator[list[SameAuthorRevisionRun]]:
        """Yield who wrote the revisions from ``first`` to ``last``. Each list takes about a
        millisecond."""
        while first <= last:
            # Block by block, because each must be decompressed.
            end = min(last, first - first % REVISIONS_PER_BLOCK + REVISIONS_PER_BLOCK - 1)
            times = dict(self._times.get_range(first, end))
            users = dict(self._authors.get_range(first, end))
            time: int | None = None
            user: str | None = None
            runs = []
            for revision in sorted(times.keys() | users.keys()):
                time, user = times.get(revision, time), users.get(revision, user)
                runs.append(SameAuthorRevisionRun(revision, time, user))
            yield runs
            first = end + 1

    def find_revision_at_time(self, time: int) -> int | None:
        """Return the newest revision at a time in Unix milliseconds, or None if unknown.

        It may have been written up to a second later.
        """
        return self._times.find_revision_at_time(time, self._latest_revision)


class _RevisionTimeTable:
    """Pairs of a revision and a time, both ascending. Each is valid until the next one.

    A negative time means that the exact time is unknown, but not later than this.
    """

    def __init__(self) -> None:
        self._revisions = array("Q")
        self._times = array("q")

    def record(self, revision: int, now: int, *, is_exact: bool) -> None:
        """Record that the revisions from this one on were written now if ``is_exact``, or else at
        some earlier time."""
        times = self._times
        if times:
            last = times[-1]
            if (last > 0) is is_exact and abs(now - abs(last)) < TIME_RESOLUTION_MS:
                return
            if now < abs(last):
                self._invalidate_times_after(now)
        if len(times) >= MAX_TIMESTAMPS:
            # Delete many at once, because the rest must be moved.
            del times[: MAX_TIMESTAMPS // 8], self._revisions[: MAX_TIMESTAMPS // 8]
        self._revisions.append(revision)
        times.append(now if is_exact else -now)

    def _invalidate_times_after(self, now: int) -> None:
        """Mark later times as unknown, because the clock was set back."""
        times = self._times
        index = len(times) - 1
        while index >= 0 and abs(times[index]) > now:
            times[index] = -now
            index -= 1

    def get(self, revision: int) -> int | None:
        row = bisect_right(self._revisions, revision) - 1
        return self._times[row] if row >= 0 and self._times[row] > 0 else None

    def get_bound(self, revision: int) -> int | None:
        row = max(bisect_right(self._revisions, revision) - 1, 0)
        return abs(self._times[row]) if self._times else None

    def get_range(self, first: int, last: int) -> list[tuple[int, int | None]]:
        """Return the times of the revisions from ``first`` to ``last``, each with its first
        revision."""
        row = bisect_right(self._revisions, first)
        end = bisect_right(self._revisions, last)
        runs: list[tuple[int, int | None]] = [(first, self.get(first))]
        for index in range(row, end):
            time = self._times[index]
            runs.append((self._revisions[index], time if time > 0 else None))
        return runs

    def find_revision_at_time(self, time: int, newest: int) -> int | None:
        following = bisect_right(self._times, time, key=abs)
        if following == 0:
            return None
        if following == len(self._times):
            return newest
        # The next revisions may have been written before or after that time.
        if self._times[following] < 0:
            return None
        return self._revisions[following] - 1


class _RevisionAuthorTable:
    """A writer ID for each revision, stored in blocks. An ID represents a user and an address."""

    def __init__(self) -> None:
        self._compressed_blocks: dict[int, bytes] = {}
        self._compressed_bytes = 0
        self._start_block(0, 0)

    def _start_block(self, block: int, skipped: int) -> None:
        self._block = block
        self._writer_ids = array("H", bytes(2 * skipped))
        self._writers = [(EMPTY_LABEL, EMPTY_LABEL)]  # placeholder for _UNKNOWN_WRITER
        self._id_by_writer: dict[tuple[str, str], int] = {}
        """The ID of each writer."""

    def record(self, writer_ids: array[int], writers: Sequence[tuple[str, str]]) -> None:
        """Record the writers of the next revisions. 0 is an unknown one."""
        offset = 0
        while offset < len(writer_ids):
            batch = writer_ids[offset : offset + REVISIONS_PER_BLOCK - len(self._writer_ids)]
            offset += len(batch)
            # Each block has its own writer IDs.
            block_ids = {
                writer_id: self._intern_writer(writers[writer_id]) if writer_id else 0
                for writer_id in set(batch)
            }
            self._writer_ids.extend(map(block_ids.__getitem__, batch))
            if len(self._writer_ids) == REVISIONS_PER_BLOCK:
                self._compress_block()
                self._start_block(self._block + 1, 0)

    def _intern_writer(self, writer: tuple[str, str]) -> int:
        writer_id = self._id_by_writer.get(writer)
        if writer_id is None:
            writer_id = self._id_by_writer[writer] = len(self._writers)
            self._writers.append((truncate_label(writer[0]), truncate_label(writer[1])))
        return writer_id

    def mark_unknown_up_to(self, newest: int) -> None:
        """Mark the revisions up to this one as unknown."""
        block, offset = divmod(newest + 1, REVISIONS_PER_BLOCK)
        if block != self._block:
            self._compress_block()
            self._start_block(block, offset)
        else:
            self._writer_ids.frombytes(bytes(2 * (offset - len(self._writer_ids))))

    def _compress_block(self) -> None:
        # Missing blocks count as unknown, too.
        if not any(self._writer_ids):
            return
        compressed = zlib.compress(marshal.dumps((self._writer_ids.tobytes(), self._writers)), 1)
        self._compressed_blocks[self._block] = compressed
        self._compressed_bytes += len(compressed)
        while self._compressed_bytes > MAX_COMPRESSED_BYTES:
            self._compressed_bytes -= len(
                self._compressed_blocks.pop(next(iter(self._compressed_blocks)))
            )

    def get_range(self, first: int, last: int) -> list[tuple[int, str | None]]:
        """Return the users of the revisions within one block, each with its first revision."""
        block, offset = divmod(first, REVISIONS_PER_BLOCK)
        writer_ids, writers = self._load_block(block)
        runs: list[tuple[int, str | None]] = []
        previous = -1
        for revision in range(first, last + 1):
            writer_id = writer_ids[offset] if offset < len(writer_ids) else _UNKNOWN_WRITER
            offset += 1
            if writer_id != previous:
                previous = writer_id
                runs.append(
                    (revision, None if writer_id == _UNKNOWN_WRITER else writers[writer_id][0])
                )
        return runs

    def _load_block(self, block: int) -> tuple[array[int], list[tuple[Label, Label]]]:
        """Return the IDs of a block, and the writers that they represent. Both are empty if the
        block has been deleted."""
        if block == self._block:
            return self._writer_ids, self._writers
        if block not in self._compressed_blocks:
            return array("H"), []
        data, writers = marshal.loads(zlib.decompress(self._compressed_blocks[block]))
        return array("H", data), writers

    def get(self, revision: int) -> tuple[str | None, str | None]:
        block, offset = divmod(revision, REVISIONS_PER_BLOCK)
        writer_ids, writers = self._load_block(block)
        writer_id = writer_ids[offset] if offset < len(writer_ids) else _UNKNOWN_WRITER
        if writer_id == _UNKNOWN_WRITER:
            return None, None
        user, address = writers[writer_id]
        return user, address or None
