"""Read a complete backup in a separate process, and compare it with the cluster.

Arguments: URL, trusted keys, cluster, timeline, revision, compacted revision, folder. Output: the
hash of all keys, or the names of the damaged objects.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from functools import partial
from math import ceil
from pathlib import Path
from threading import Event
from typing import Final

from kvorum.common.bolt.errors import BoltError
from kvorum.common.helpers import NETWORK_PATIENCE, HelperHangs, run
from kvorum.common.log import get_logger
from kvorum.member.mvcc.at_rest import hash_at
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import ArchiveError, BackupError, FailedTest, NotCovered
from kvorum.sidecar.backup.listing import look
from kvorum.sidecar.backup.loading import BackupLoader
from kvorum.sidecar.backup.names import Backup, BackupKind
from kvorum.sidecar.backup.timelines import Timeline, chain_to, timelines

NICENESS: Final = 15
"""Lowest priority, because nothing waits for the result."""
SILENT: Final = 3
"""The exit code if the archive has failed, rather than a backup."""
FAILED: Final = 4
"""The exit code if objects are damaged."""

lg = get_logger()


async def read_back(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, folder: Path
) -> None:
    """Read everything that is needed for a revision. Raises BackupError if it cannot be read, or
    differs from the cluster's data."""
    # A thread would compete with the member's event loop for the interpreter.
    stopped = Event()
    place = (archive.url, ",".join(archive.keys), f"{timeline.cluster:x}", timeline.name)
    reading = asyncio.create_task(
        asyncio.to_thread(
            partial(
                run,
                __name__,
                *place,
                str(expected.rev),
                str(expected.compact_rev),
                str(folder),
                stopping=stopped.is_set,
                patience=NETWORK_PATIENCE,
            )
        )
    )
    try:
        done = await asyncio.shield(reading)
    except HelperHangs as error:
        raise ArchiveError(str(error)) from None
    finally:
        # If this was cancelled, the process is still running and writing to the folder.
        stopped.set()
        await asyncio.wait([reading])
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
    if done.code == FAILED:
        names = set(done.output.decode().split())
        raise FailedTest(done.reason, [one for one in timeline.all if one.name in names])
    if done.code:
        kind = ArchiveError if done.code == SILENT else BackupError
        raise kind(done.reason)
    check(int(done.output), timeline, expected)


def check(found: int, timeline: Timeline, expected: KeyValueHash) -> None:
    """Raises FailedTest if the hash of a backup differs from the cluster's. Any object could be
    the cause, so this blames the full backup, which the others depend on."""
    if found != expected.hash:
        raise FailedTest(
            f"the backup differs from the cluster at revision {expected.rev}: its hash is"
            f" {found}, not {expected.hash}",
            [chain_to(timeline, expected.rev).full],
        )


async def hash_of(loader: BackupLoader, timeline: Timeline, revision: int, compact_rev: int) -> int:
    """Download everything up to a revision, and return its hash. Raises BackupError, which is
    FailedTest if an object is damaged, even if an older backup can replace it."""
    try:
        chain = await loader.load(timeline, revision)
    except NotCovered as error:
        raise FailedTest(str(error), loader.damaged) from None
    if loader.damaged:
        names = ", ".join(one.label for one in loader.damaged)
        raise FailedTest(f"damaged or missing: {names}", loader.damaged)
    try:
        with loader.opened(chain, revision) as view:
            return hash_at(view, revision, compact_rev).hash
    except BoltError as error:
        raise FailedTest(str(error), [chain.full]) from None


async def note_damage(archive: Archive, timeline: Timeline, failure: FailedTest) -> None:
    """Record in the archive which objects have failed a test, so that no listing offers them. If
    the archive refuses, only log that: the damage is the more important error."""
    known = timeline.damaged
    try:
        for one in failure.backups:
            if one not in known:
                kind = BackupKind.DAMAGE
                note = Backup(one.cluster, one.timeline, kind, one.last, one.time, mark=one.crc)
                await archive.note(note, {"size": one.size})
    except ArchiveError as error:
        lg.warn("cannot record that a backup is damaged", error=str(error))


async def note_test(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, began: float
) -> None:
    """Record in the archive that everything up to a revision was read back."""
    kind, last = BackupKind.TEST, int(expected.rev)
    done = Backup(timeline.cluster, timeline.name, kind, last, ceil(began))
    await archive.note(done, {"hash": expected.hash, "compacted": expected.compact_rev})


async def main(url: str, keys: str, cluster: str, *rest: str) -> int:
    os.nice(NICENESS)
    timeline, folder = rest[0], Path(rest[3])
    revision, compact_rev = int(rest[1]), int(rest[2])
    await asyncio.to_thread(folder.mkdir, mode=0o700, exist_ok=True)
    try:
        archive = Archive(url, signed_by=keys.split(","))
        found = timelines((await look(archive, int(cluster, 16), limit=0)).signed)
        [line] = [line for line in found if line.name == timeline]
        loader = BackupLoader(archive, folder, careful=True)
        sys.stdout.write(str(await hash_of(loader, line, revision, compact_rev)))
    except FailedTest as error:
        sys.stderr.write(str(error))
        sys.stdout.write("\n".join(one.name for one in error.backups))
        return FAILED
    except BackupError as error:
        sys.stderr.write(str(error))
        return SILENT if isinstance(error, ArchiveError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
