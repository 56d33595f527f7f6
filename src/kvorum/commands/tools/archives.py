"""Helpers for commands that read a backup archive."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.progress import Bar
from kvorum.common.bolt.errors import BoltError
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.assembled import AssembledView
from kvorum.sidecar.backup.errors import ArchiveError, BackupError, NotCovered
from kvorum.sidecar.backup.listing import Listing, look
from kvorum.sidecar.backup.loading import BackupLoader
from kvorum.sidecar.backup.moment import find, read_moment
from kvorum.sidecar.backup.names import Backup, shown
from kvorum.sidecar.backup.signing import is_key
from kvorum.sidecar.backup.timelines import Chain, Timeline, chain_to, present, timelines, twins

WantedMoment = int | datetime | None
_FORGEABLE: Final = (
    "There are unsigned backups, but anyone who can write to the archive can forge them. To use"
    " them anyway, add --unsigned"
)


class FoundMoment(NamedTuple):
    """A revision in an archive, and the files to load for it."""

    timeline: Timeline
    chain: Chain
    revision: int

    @property
    def size(self) -> int:
        """The number of bytes to load."""
        return sum(one.size for one in (self.chain.full, *self.chain.changes))


class OpenArchive:
    """An archive that a command reads. Its files are downloaded to ``folder``.

    Backups that are signed with a trusted key are preferred. Others are only used if there are no
    signed ones, or with ``--unsigned``.
    """

    def __init__(self, url: str, call: Invocation, folder: Path) -> None:
        keys = [key for key in call["signed-by"].replace(" ", "").split(",") if key]
        for key in keys:
            if not is_key(key):
                raise Failure(
                    f'"{key}" is not a valid public key: expected 64 hexadecimal digits',
                    BAD_ARGUMENTS,
                )
        self.archive = Archive(url, identity=call["identity"], signed_by=keys)
        self._cluster, self._timeline = _cluster(call["cluster-id"])
        self._takes_unsigned = call["unsigned"]
        self._bar = Bar("loaded", "B")
        self._left = 0
        self.loader = BackupLoader(self.archive, folder, loaded=self._loaded)

    def find(self, text: str) -> FoundMoment:
        """Find the revision for a time or a revision that a user typed; the newest if the text is
        empty."""
        moment = read_moment(text, datetime.now(UTC)) if text else None
        return asyncio.run(self._find(self._cluster, moment))

    async def newest(self, cluster: int) -> Timeline:
        """Return the timeline of a cluster with the newest data. Raises NotCovered."""
        return (await self._find(cluster, None)).timeline

    async def _find(self, cluster: int, moment: WantedMoment) -> FoundMoment:
        listing = await look(self.archive, cluster, limit=0)
        # If no time is given, --unsigned means the newest of all backups.
        if listing.signed and (moment or not self._takes_unsigned):
            try:
                found = await self._choose(listing.signed, moment)
            except NotCovered as error:
                if not listing.left_out:
                    raise
                if not self._takes_unsigned:
                    raise NotCovered(f"{error}. {_FORGEABLE}") from None
            else:
                self._tell_signer(listing)
                return found
        elif self.archive.keys and not self._takes_unsigned:
            raise NotCovered(
                f"no backup in this archive is signed with the given key. {_FORGEABLE}"
            )
        listing = await look(self.archive, cluster)
        if listing.left_out:
            raise BackupError(
                "there are too many unsigned backups in this archive to choose from: more than"
                f" {len(listing.unsigned)}"
            )
        found = await self._choose(listing.signed + listing.unsigned, moment)
        _warn("these backups are not signed, so anyone who can write to the archive can forge them")
        return found

    async def _choose(self, backups: list[Backup], moment: WantedMoment) -> FoundMoment:
        """Find a time or a revision in these backups. Backups that are dated in the future are only
        used if no other backup has the given revision or timeline."""
        every = timelines(backups)
        if self._timeline:
            every = [one for one in every if one.name == self._timeline]
        written = every if self._timeline else present(every, time.time())
        if not self._timeline and (why := twins(written)):
            name = f"{written[-1].cluster:x}/TIMELINE"
            raise BackupError(f"{why}. Choose one, such as --cluster-id={name}")
        try:
            timeline, revision = await find(written, moment, self.loader.changes)
        except NotCovered:
            if not isinstance(moment, int):
                raise
            timeline, revision = await find(every, moment, self.loader.changes)
        # Changes from a time when a clock was ahead may be required to reach the revision.
        whole = next(one for one in every if one.name == timeline.name)
        if moment is None and whole.last > revision:
            _warn(
                f"ignoring backups up to revision {whole.last}, because they are dated in the"
                f" future. If a clock was wrong, add --at {whole.last}"
            )
        tested = max((one.last for one in whole.tests), default=0)
        if moment is None and tested > whole.last:
            _warn(f"backups are missing: the last test of this archive found revision {tested}")
        return FoundMoment(whole, chain_to(whole, revision), revision)

    def _tell_signer(self, listing: Listing) -> None:
        """Print which key has signed the backups, and warn about newer ones that are ignored."""
        if not self.archive.keys:
            sys.stderr.write(
                f"The backups are signed with {listing.first_key}, the first key in this archive."
                " To accept only a key that you know, add --signed-by KEY\n"
            )
        newest = max(one.time for one in listing.signed)
        if listing.unsigned_until > newest:
            _warn(
                f"ignoring newer backups, up to {shown(listing.unsigned_until)} UTC, because they"
                " are not signed with this key or a key that it vouches for"
            )

    def load(self, found: FoundMoment) -> Chain:
        """Load the files for a revision, and show the progress. Return the files."""
        self._left = found.size
        try:
            return asyncio.run(self.loader.load(found.timeline, found.revision))
        finally:
            self._bar.close()

    def _loaded(self, size: int) -> None:
        self._left = max(0, self._left - size)
        self._bar.move(size, self._left)


def _cluster(text: str) -> tuple[int, str]:
    """Parse a cluster ID, which may be followed by a timeline."""
    id, _, timeline = text.partition("/")
    try:
        return int(id, 16) if id else 0, timeline
    except ValueError:
        raise Failure(f'"{text}" is not a valid cluster ID', BAD_ARGUMENTS) from None


def _warn(text: str) -> None:
    sys.stderr.write(f"Warning: {text}\n")


@contextmanager
def reported_backups() -> Iterator[None]:
    """Turn errors about backups into a `Failure`."""
    try:
        yield
    except (BackupError, BoltError) as error:
        raise Failure(str(error)) from None


@contextmanager
def loading_folder(folder: Path) -> Iterator[Path]:
    """Create a directory for downloaded files. It is deleted at the end, unless the connection to
    the archive fails or the command is interrupted: then the same command can continue. Errors
    about backups become a `Failure`."""
    # Backups contain all keys and values, so other users of the machine must not read them.
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    stays = False
    with reported_backups():
        try:
            yield folder
        except (ArchiveError, KeyboardInterrupt):
            stays = any(folder.iterdir())
            if stays:
                sys.stderr.write(
                    f"To continue, run the same command again. It reuses the files in {folder}.\n"
                )
            raise
        finally:
            if not stays:
                shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def open_archive(url: str, call: Invocation) -> Iterator[OpenArchive]:
    """Open an archive, and delete all downloaded files at the end. Errors about backups become a
    `Failure`."""
    name = f"{call.path[0].name}-"
    with reported_backups(), tempfile.TemporaryDirectory(prefix=name) as folder:
        yield OpenArchive(url, call, Path(folder))


@contextmanager
def open_moment(url: str, call: Invocation, prefix: bytes) -> Iterator[tuple[int, AssembledView]]:
    """Return the revision for ``--at``, and the keys with a prefix as of that revision."""
    with open_archive(url, call) as archive:
        found = archive.find(call["at"])
        with archive.loader.opened(archive.load(found), found.revision, prefix) as view:
            yield found.revision, view


def is_archive(text: str) -> bool:
    """Whether a text is the URL of an archive, and not the path of a file."""
    return "://" in text
