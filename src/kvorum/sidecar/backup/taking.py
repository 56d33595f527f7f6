"""Take periodic full backups, and back up changes every few seconds.

Changes are first written to files on this machine. So the cluster never waits for the archive, and
changes are not lost if they are compacted before the upload. These files have a size limit, and
survive a restart. If changes are lost nevertheless, a new timeline starts with a full backup, and
the gap is reported.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import ceil, inf
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from kvorum.common.directories import durable_rename
from kvorum.common.failures import log_failure
from kvorum.common.gotext import size_text
from kvorum.common.log import get_logger
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import ArchiveError, BackupError, FailedTest, NotCovered
from kvorum.sidecar.backup.increment import Taken, write_increment
from kvorum.sidecar.backup.keeping import KeepRules, superfluous
from kvorum.sidecar.backup.listing import Listing, look, vouch
from kvorum.sidecar.backup.moment import QUIET
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline, read_name
from kvorum.sidecar.backup.reading import note_damage, note_test, read_back
from kvorum.sidecar.backup.signing import SigningKey
from kvorum.sidecar.backup.timelines import Timeline, timelines, twins

EVERY: Final = 5.0
"""Seconds between two checks for changes. Including the upload, backups are less than 10 s old."""
MAX_PAUSE: Final = 640.0
"""Maximum seconds between retries."""
AGAIN: Final = 30.0
"""Seconds to wait before restarting after an unexpected error."""
MAX_WAITING: Final = 1 << 30
"""Maximum bytes of changes that wait on this machine for the upload. Later changes are read from
the database, unless they are compacted by then."""
MANY_FILES: Final = 3
"""With this many files waiting, the archive is slow, and fewer but larger files are more
efficient."""
FEW_FILES: Final = 60.0
"""Seconds between two files while the archive is slow."""
SLACK: Final = 2.0
"""Maximum seconds between the moment up to which changes are complete and the time in their
name."""
DAY: Final = 86400.0
MAX_OLD: Final = 100_000
"""Maximum number of unsigned backups to list when deleting old ones. If there are more, all
unsigned backups are kept."""
KEY_FOLDER: Final = "key"
"""A directory, because earlier versions delete unknown files here."""

lg = get_logger()


class Missed(Exception):
    """Raised when changes are no longer available, or when the archive and the cluster have
    different histories."""


class TimelineEnd(NamedTuple):
    """The last revision of the changes in an archive, with its checksum."""

    revision: int
    mark: int


class WaitingFile(NamedTuple):
    """Changes that wait to be uploaded. Together with the files before it, this one contains
    everything that was written before ``began``, which is 0 if more changes were already
    waiting."""

    backup: Backup
    began: float


class BackupSource(Protocol):
    """Access to the cluster, as a member or through a client. All methods raise BackupError if the
    cluster does not respond."""

    pressing: asyncio.Event
    """Set when so many changes are pending that they should be taken soon."""

    @property
    def cluster(self) -> int: ...

    async def follow(self, end: TimelineEnd | None) -> None:
        """Start collecting changes after the end of a timeline, or from now on if ``end`` is None.
        Raises Missed."""

    async def take(self) -> Taken:
        """Return the changes since the last call. After Missed, `follow` must be called again."""

    def rest(self) -> None:
        """Stop collecting changes until the next `follow`."""

    async def save(self, target: Path) -> int:
        """Write a compressed full backup. Return a revision up to which it is complete."""

    async def hash(self, revision: int) -> KeyValueHash:
        """Return the hash that most members have at a revision."""


_WISHES: Final = {BackupKind.FULL: "full backup", BackupKind.TEST: "test"}
"""What can be requested, with its name in errors."""


class BackupState:
    """The state of the backups, for monitoring. Times are in seconds since 1970, or 0 for never."""

    def __init__(self) -> None:
        self.newest = 0.0
        """Everything written before this time is in the archive."""
        self.full = 0.0
        self.tested = 0.0
        self.waiting = 0
        """Bytes that wait to be uploaded."""
        self.errors: dict[str, str] = {}
        """Why the last attempt of each operation failed. Failed operations are retried."""
        self.damage = ""
        """Why the newest backup cannot be restored; empty if it can."""


class BackupPlan(NamedTuple):
    """The schedule. ``full`` is the interval between full backups, in seconds. Without ``keep``,
    nothing is deleted. ``tested`` is false for encrypted backups, because members cannot decrypt
    them."""

    full: float = DAY
    keep: KeepRules | None = None
    tested: bool = True


async def always() -> bool:
    """Used when only one process takes backups."""
    return True


def _last_test(found: list[Timeline]) -> float:
    return max((one.time for line in found for one in line.tests), default=0)


def _log(text: str, is_bad: bool) -> None:
    (lg.warn if is_bad else lg.info)(text)


class Backups:
    """Takes the backups of one cluster.

    ``folder`` is a directory for temporary files. ``is_ours`` returns whether this process should
    take the backups, because only one member of a cluster does. ``tell`` is called with each event
    for people, and with whether it is a problem.
    """

    def __init__(
        self,
        source: BackupSource,
        archive: Archive,
        plan: BackupPlan,
        *,
        folder: Path,
        unix_time: Callable[[], float],
        is_ours: Callable[[], Awaitable[bool]] = always,
        tell: Callable[[str, bool], None] = _log,
    ) -> None:
        self.state = BackupState()
        self.archive = archive
        self.is_taking = False
        """Whether this process takes the backups, and has found the end of the newest timeline."""
        self._source = source
        self._plan = plan
        self._folder = folder
        self._unix_time = unix_time
        self._is_ours = is_ours
        self._tell = tell
        self._files: deque[WaitingFile] = deque()
        self._some = asyncio.Event()
        self._timeline = ""
        self._written = 0.0
        self._full: Backup | None = None
        self._newest_full: Backup | None = None
        self._own_key: SigningKey | None = None
        self._wanted: set[BackupKind] = set()
        self._asked = {kind: asyncio.Event() for kind in _WISHES}

    async def run(self) -> None:
        """Take backups until cancelled. Failures are reported and retried."""
        while True:
            try:
                await self._run()
            except Exception as error:
                # An unexpected error, or a failure of the local disk. Continue from what the
                # archive has.
                log_failure("backups", error)
                self.state.errors["backups"] = repr(error)
            self._source.rest()
            self.is_taking = False
            await asyncio.sleep(AGAIN)

    async def _run(self) -> None:
        await asyncio.to_thread(self._find_files)
        await asyncio.to_thread(self._find_key)
        self.state.errors.pop("backups", None)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._gather())
            tasks.create_task(self._upload())
            tasks.create_task(self._repeat(BackupKind.FULL, self._is_full_due, self._take_full))
            if self._plan.tested:
                tasks.create_task(self._repeat(BackupKind.TEST, self._is_test_due, self._test))

    def want(self, kind: BackupKind) -> None:
        """Request a full backup or a test now. The error of an earlier attempt is cleared, so that
        the caller does not mistake it for the result."""
        if self.is_taking:
            self._wanted.add(kind)
            self.state.errors.pop(_WISHES[kind], None)
            self._asked[kind].set()

    async def _guarded(self, what: str, work: Callable[[], Awaitable[None]]) -> bool:
        """Run an operation that may fail, and return whether it succeeded."""
        try:
            await work()
        except Exception as error:
            if not isinstance(error, BackupError | OSError):
                log_failure(f"backups: {what}", error)
            why = str(error) or repr(error)
            # The operation is retried every few seconds, so log each cause only once.
            if self.state.errors.get(what) != why:
                lg.warn("a backup operation has failed and will be retried", what=what, error=why)
            self.state.errors[what] = why
            return False
        self.state.errors.pop(what, None)
        return True

    async def _repeat(
        self, kind: BackupKind, is_due: Callable[[], bool], work: Callable[[], Awaitable[None]]
    ) -> None:
        pause, asked = EVERY, self._asked[kind]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await asked.wait()
            asked.clear()
            if self.is_taking and is_due():
                failed = not await self._guarded(_WISHES[kind], work)
                pause = min(2 * pause, MAX_PAUSE) if failed else EVERY

    # Changes

    async def _gather(self) -> None:
        while True:
            # Wait first, because members that start at the same time do not know each other yet.
            with suppress(TimeoutError):
                async with asyncio.timeout(EVERY):
                    await self._source.pressing.wait()
            if not await self._guarded("changes", self._look):
                # While ``pressing`` is set, the next attempt would follow immediately.
                await asyncio.sleep(EVERY)

    async def _look(self) -> None:
        if not await self._is_ours():
            if self.is_taking:
                self._source.rest()
                self.is_taking = False
            return
        try:
            if not self.is_taking:
                await self._begin()
            await self._take_changes()
        except BaseException:
            # The last changes taken may be lost. Read them again, from the end of the archive.
            self.is_taking = False
            self._source.rest()
            raise

    async def _take_changes(self) -> None:
        while True:
            # Read the time before taking the changes, so that they contain everything written by
            # then.
            began, rested = self._unix_time(), self._since(self._written)
            pressing = self._source.pressing.is_set()
            if len(self._files) >= MANY_FILES and not pressing and rested < FEW_FILES:
                return
            if self.state.waiting >= MAX_WAITING:
                # Nothing is taken, so ``pressing`` stays set. Without this pause, `_gather` would
                # loop without waiting.
                await asyncio.sleep(EVERY)
                return
            try:
                taken = await self._source.take()
            except Missed as error:
                await self._begin_timeline(str(error))
                continue
            if not taken.is_empty or rested >= QUIET:
                await self._write(taken, 0.0 if taken.more else began)
            elif not self._files:
                # Nothing was written, and everything before is in the archive.
                self.state.newest = began
            if not taken.more:
                return

    def _since(self, time: float) -> float:
        """Return the seconds since a time. A time in the future was set by a wrong clock, and
        counts as long ago."""
        passed = self._unix_time() - time
        return passed if passed > -SLACK else inf

    async def _list(self) -> Listing:
        """List the archive, after making sure that it has a voucher for the signing key."""
        cluster, signer = self._source.cluster, self.archive.signer
        assert signer is not None, "_find_key was not called"
        for by in (signer, self._own_key):
            if by is not None:
                await vouch(self.archive, cluster, signer.public, by)
        return await look(self.archive, cluster, limit=MAX_OLD)

    async def _found(self, listing: Listing) -> list[Timeline]:
        """Return the timelines of the cluster, including files that wait to be uploaded."""
        backups = listing.trusted + [one.backup for one in self._files]
        # Two days of changes have about 35,000 names, which would block the event loop for 50 ms.
        found = await asyncio.to_thread(timelines, backups)
        why = await asyncio.to_thread(twins, found, self._unix_time() - DAY)
        if listing.first_key not in listing.keys:
            why = why or (
                f"this archive has backups signed with the key {listing.first_key}, which does"
                " not belong to this cluster. A restore prefers them unless you pass a key of"
                " this cluster as --signed-by"
            )
        if why and "archive" not in self.state.errors:
            self._tell(f"Each cluster needs its own archive: {why}", True)
        if why:
            self.state.errors["archive"] = why
        else:
            self.state.errors.pop("archive", None)
        return found

    async def _begin(self) -> None:
        """Continue the newest timeline that shares the cluster's history, no matter which member
        wrote it."""
        listing = await self._list()
        found = await self._found(listing)
        self.state.tested = _last_test(found)
        why = ""
        # Only changes have the mark that identifies a history.
        for timeline in reversed([line for line in found if line.changes]):
            end = timeline.changes[-1]
            try:
                await self._source.follow(TimelineEnd(end.last, end.mark))
            except Missed as error:
                why = why or str(error)
                continue
            self._go_on(timeline)
            break
        else:
            await self._begin_timeline(why)
        self.is_taking = True

    def _go_on(self, timeline: Timeline) -> None:
        end = timeline.changes[-1]
        self._timeline = timeline.name
        self._written = end.time
        # If a clock was set back, the time in the name may be in the future.
        self.state.newest = min(end.time - SLACK, self._unix_time())
        self._newest_full = timeline.fulls[-1] if timeline.fulls else None
        self.state.full = self._newest_full.time if self._newest_full else 0
        if self.state.damage:
            # The member that found the damage may have stopped before it took another full backup.
            self._wanted.add(BackupKind.FULL)
        lg.info("taking over the backups", timeline=timeline.name, revision=end.last)

    async def _begin_timeline(self, why: str) -> None:
        await self._source.follow(None)
        self._timeline = new_timeline(self._unix_time())
        # These times make a full backup and changes, even empty ones, due immediately. Another
        # member needs the mark of the changes to continue this timeline.
        self._written = self.state.full = 0.0
        self._newest_full = None
        if why:
            self._tell(f"Some changes were not backed up: {why}. A full backup follows.", True)

    async def _write(self, taken: Taken, began: float) -> None:
        """Write changes to a file that waits to be uploaded."""
        time, cluster = ceil(self._unix_time()), self._source.cluster
        if taken.after == taken.last:
            # Changes of leases or users may have the same revision as earlier changes, so that only
            # the time shows their order. The clock may have been set back since.
            time = max(time, ceil(self._written) + 1)
        backup = Backup(
            cluster,
            self._timeline,
            BackupKind.CHANGES,
            taken.last,
            time,
            taken.after,
            taken.mark,
        ).named()
        size = await asyncio.to_thread(self._write_file, backup, taken)
        self._queue(WaitingFile(backup._replace(size=size), began))
        self._written = time

    def _write_file(self, backup: Backup, taken: Taken) -> int:
        part, path = self._folder / "changes", self._path(backup)
        write_increment(part, backup.cluster, taken)
        # If the process stops while writing, the partial file does not have a backup's name, and
        # `_find_files` deletes it.
        durable_rename(part, path)
        return path.stat().st_size

    def _path(self, backup: Backup) -> Path:
        return self._folder / backup.name.replace("/", "+")

    def _queue(self, file: WaitingFile) -> None:
        self._files.append(file)
        self.state.waiting += file.backup.size
        self._some.set()

    def _find_files(self) -> None:
        """Find files left by an earlier run, so that they can be uploaded."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._files.clear()
        self.state.waiting = 0
        found = []
        for path in self._folder.iterdir():
            backup = read_name(path.name.replace("+", "/"), path.stat().st_size)
            if backup is None and path.is_file():
                path.unlink()
            elif backup is not None:
                found.append(backup)
        for backup in sorted(found, key=lambda one: (one.time, one.last)):
            self._queue(WaitingFile(backup, backup.time - SLACK))

    def _find_key(self) -> None:
        """Use this machine's own signing key, unless another one was configured. In that case, this
        machine's key, if it exists, vouches for the configured one."""
        path = self._folder / KEY_FOLDER / "signing.key"
        if self.archive.signer is None:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            self.archive.signer = SigningKey.open(path)
            lg.info("signing backups", public_key=self.archive.signer.public)
        elif path.exists():
            self._own_key = SigningKey.open(path)

    async def _upload(self) -> None:
        """Upload waiting files, oldest first, so that the archive never has a gap."""
        while True:
            await self._some.wait()
            first, began = self._files[0]

            async def save(first: Backup = first) -> None:
                await self._check_full()
                await self.archive.save(first, self._path(first))

            if not await self._guarded("upload", save):
                await asyncio.sleep(EVERY)
                continue
            self._files.popleft()
            self._path(first).unlink(missing_ok=True)
            self.state.waiting -= first.size
            self.state.newest = began or self.state.newest
            if not self._files:
                self._some.clear()

    # Full backups

    async def _check_full(self) -> None:
        """Check that the newest full backup still exists, because changes are useless without it.
        The archive may have been emptied, or another network share mounted in its place."""
        full = self._newest_full
        if self.is_taking and full is not None and not await self.archive.has(full.name):
            self._newest_full = None
            self._note_damage("it is no longer in the archive")

    def _is_full_due(self) -> bool:
        due = self._since(self.state.full) >= self._plan.full
        return due or BackupKind.FULL in self._wanted

    async def _take_full(self) -> None:
        path = self._folder / "full"
        # A file made for an earlier timeline is useless, because changes between it and this
        # timeline are missing.
        if self._full is None or self._full.timeline != self._timeline:
            cluster, timeline = self._source.cluster, self._timeline
            if self.state.full == ceil(self._unix_time()) + 1:
                # If two full backups had the same time, the older one could be taken for the
                # newest, and it may be damaged.
                await asyncio.sleep(1)
            began = self._unix_time()
            revision = await self._source.save(path)
            # A revision written in the same second counts as written before.
            self._full = Backup(cluster, timeline, BackupKind.FULL, revision, ceil(began) + 1)
        # If the upload fails, the next attempt reuses the file.
        backup = await self.archive.save(self._full, path)
        self._full = None
        await asyncio.to_thread(path.unlink)
        # A new timeline may have started in the meantime. It still needs its own full backup.
        if backup.timeline == self._timeline:
            self.state.full, self._newest_full = backup.time, backup
        self._wanted.discard(BackupKind.FULL)
        self._tell(f"Full backup completed: {size_text(backup.size)}", False)
        # Deleting is reported separately, because the full backup succeeded even if the archive
        # does not permit deletions.
        await self._guarded("old backups", self._tidy)

    async def _tidy(self) -> None:
        """Delete the backups that the rules do not keep."""
        # List even if nothing is ever deleted, because this also detects other clusters that write
        # here.
        keep, listing = self._plan.keep, await self._list()
        found = await self._found(listing)
        if not self._plan.tested:
            # Encrypted backups are tested elsewhere, and only the archive shows when.
            self.state.tested = _last_test(found)
        if keep is None:
            return
        # A full backup has just been stored. If this machine's clock is ahead of the store's, use
        # the store's time, so that backups do not seem older than they are.
        now = min(self._unix_time(), listing.stored or inf)
        old = await asyncio.to_thread(superfluous, found, keep, now)
        # Unsigned backups are from earlier versions, or from anyone. They are treated separately,
        # so that they never displace signed ones. Backups signed by others are left alone.
        if not listing.left_out:
            plain = [one for one in listing.unsigned if not one.signer]
            unsigned = await asyncio.to_thread(timelines, plain)
            old += await asyncio.to_thread(superfluous, unsigned, keep, now)
        await self.archive.delete(old)
        if old:
            lg.info("deleted old backups", count=len(old))

    # Tests

    def _is_test_due(self) -> bool:
        # After a failed test, try again: there may be a new backup by now.
        due = self._since(self.state.tested) >= DAY or bool(self.state.damage)
        return self.state.full > 0 and (due or BackupKind.TEST in self._wanted)

    async def _test(self) -> None:
        """Read the newest backup, and compare it with the cluster's data."""
        cluster = self._source.cluster
        listing = await look(self.archive, cluster, limit=0)
        found = await asyncio.to_thread(timelines, listing.signed)
        newest = next((line for line in found if line.name == self._timeline), None)
        if newest is None:
            self._note_damage("it was deleted")
            raise NotCovered("the newest backups were deleted")
        expected = await self._source.hash(newest.last)
        folder = self._folder / "test"
        began = self._unix_time()
        try:
            await read_back(self.archive, newest, expected, folder)
        # If the archive does not respond, this says nothing about the backup.
        except ArchiveError:
            raise
        except BackupError as error:
            if isinstance(error, FailedTest):
                await note_damage(self.archive, newest, error)
            self._note_damage(str(error))
            raise
        await note_test(self.archive, newest, expected, began)
        self.state.tested, self.state.damage = began, ""
        self._wanted.discard(BackupKind.TEST)
        self._tell("The newest backup was read back and verified", False)

    def _note_damage(self, why: str) -> None:
        if not self.state.damage:
            self._tell(
                f"The newest backup cannot be restored: {why}. A new full backup follows.", True
            )
            self._wanted.add(BackupKind.FULL)
        self.state.damage = why
