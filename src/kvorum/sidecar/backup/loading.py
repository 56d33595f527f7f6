"""Download the objects that are needed for a revision, and open them as one database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Final

from kvorum.common.bolt.reader import BoltFile
from kvorum.common.log import get_logger
from kvorum.common.pb import backuppb as pb
from kvorum.member.snap.bolt_view import BoltView
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.assembled import AssembledView
from kvorum.sidecar.backup.errors import DamagedBackup, NotCovered
from kvorum.sidecar.backup.increment import Changes
from kvorum.sidecar.backup.names import Backup, BackupKind
from kvorum.sidecar.backup.packing import check_room, new_file, pieces
from kvorum.sidecar.backup.timelines import Chain, Timeline, chain_to

AT_ONCE: Final = 16
"""Number of parallel downloads. Most objects are small, so latency dominates."""
_PART: Final = ".part"
_ALONE: Final = nullcontext()

lg = get_logger()


class BackupLoader:
    """Downloads backups to ``folder``, except those that are already there.

    ``loaded`` is called with the size of each object that has arrived. With ``careful``, some disk
    space is left free for a member that uses the same disk.
    """

    def __init__(
        self,
        archive: Archive,
        folder: Path,
        *,
        loaded: Callable[[int], object] = lambda _: None,
        careful: bool = False,
    ) -> None:
        self._archive = archive
        self._folder = folder
        self._loaded = loaded
        self._careful = careful
        self.damaged: list[Backup] = []
        """Objects that were missing or did not match their names."""

    def path(self, backup: Backup) -> Path:
        """Return the path of a downloaded backup: changes are stored as they are, a full backup as
        a database."""
        return self._folder / backup.name.rpartition("/")[2]

    async def changes(self, backup: Backup) -> pb.Increment:
        """Download one object with changes, and return everything except the records. Raises
        BackupError."""
        await self._load(backup)
        return await asyncio.to_thread(Changes(self.path(backup), backup).rest)

    async def load(self, timeline: Timeline, revision: int) -> Chain:
        """Download everything that is needed for a revision. If an object is damaged, use an older
        full backup and the changes after it, if possible.

        Raises BackupError if that is not possible, or if the archive does not respond.
        """
        damaged = self.damaged
        while True:
            try:
                chain = chain_to(timeline, revision)
            except NotCovered as error:
                if damaged:
                    more = f" and {len(damaged) - 1} more" if len(damaged) > 1 else ""
                    what = f"{damaged[0].label}{more}"
                    why = error if timeline.fulls else "no full backup is intact"
                    raise NotCovered(f"{why}. Damaged or missing: {what}") from None
                raise
            found = await self._load_all(chain)
            if not found:
                return chain
            damaged += found
            timeline = timeline.without(found)

    async def _load_all(self, chain: Chain) -> list[Backup]:
        """Download the objects, and return the damaged ones."""
        limit, turn = asyncio.Semaphore(AT_ONCE), asyncio.Lock()

        async def load(backup: Backup) -> None:
            async with limit:
                await self._load(backup, turn)

        wanted = (chain.full, *chain.changes)
        # Every download runs to completion, even if others fail. This way, all damaged objects are
        # found at once, and nothing writes to the folder afterwards.
        results = await asyncio.gather(*map(load, wanted), return_exceptions=True)
        damaged = []
        for result in results:
            if isinstance(result, DamagedBackup):
                lg.warn("a backup is damaged, trying others", error=str(result))
                damaged.append(result.backup)
            elif result is not None:
                raise result
        return damaged

    async def _load(self, backup: Backup, turn: AbstractAsyncContextManager[None] = _ALONE) -> None:
        """Download and verify an object. It is unpacked when its ``turn`` comes, so that memory use
        does not depend on the number of parallel downloads."""
        path = self.path(backup)
        if path.exists():
            return
        part = path.with_name(path.name + _PART)
        await self._archive.load(backup, part)
        check = self._unpack if backup.kind is BackupKind.FULL else _check
        async with turn:
            await asyncio.to_thread(check, part, backup)
        # A file gets its final name only after it was verified, so an interrupted restore can
        # continue with the files that it has.
        part.replace(path)
        self._loaded(backup.size)

    def _unpack(self, path: Path, backup: Backup) -> None:
        """Replace a compressed file with its content."""
        unpacked = path.with_name(f"{path.name}.db")
        try:
            with new_file(unpacked) as file:
                for piece in pieces(path):
                    if self._careful:
                        check_room(file)
                    file.write(piece)
        except ValueError as error:
            raise DamagedBackup(backup, str(error)) from None
        unpacked.replace(path)

    @contextmanager
    def opened(self, chain: Chain, revision: int, prefix: bytes = b"") -> Iterator[AssembledView]:
        """Open the downloaded backups as one database. Raises BoltError."""
        changes = [Changes(self.path(one), one) for one in chain.changes]
        with BoltFile(self.path(chain.full)) as file:
            full = BoltView(file)
            yield AssembledView(full, chain.full.last, changes, revision=revision, prefix=prefix)


def _check(path: Path, backup: Backup) -> None:
    """Raises DamagedBackup if the content of a file does not match its name."""
    Changes(path, backup).rest()
