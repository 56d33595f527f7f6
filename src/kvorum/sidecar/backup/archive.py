"""List, read and write the objects in an archive.

The obstore library supports S3 and compatible stores, Google Cloud Storage, Azure, and local
directories. It finds credentials in the same places as the providers' own tools: environment
variables, or the machine's role.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import zlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum.sidecar.backup.errors import ArchiveError, BackupError, DamagedBackup
from kvorum.sidecar.backup.names import ENCRYPTED, Backup
from kvorum.sidecar.backup.packing import MISSING, check_recipient, decrypt, encrypt, new_file
from kvorum.sidecar.backup.signing import SigningKey, digest_of

# Imported inside the methods, because the library is installed only where backups are used.
if TYPE_CHECKING:
    from obstore.store import ObjectStore

PIECE: Final = 4 << 20
"""Bytes to read at a time. If the connection breaks, only the current piece is read again."""
LEAST_PIECE: Final = 64 << 10
_LISTED: Final = 500
"""Number of names to process without a pause. This takes a few milliseconds."""
_DEPTH: Final = 3
"""Number of folders above a backup: those of its cluster, timeline and kind."""
_CLUSTER: Final = re.compile(r"[0-9a-f]{16}", re.ASCII)
_AT_ONCE: Final = 4
"""Parts of an object to upload in parallel. Each takes 5 MiB of memory."""
_PAUSES: Final = (0.5, 1.0, 2.0, 4.0, 0.0)
"""Seconds to wait after each failed attempt to read a piece."""
# Stores describe errors in XML. Without a response from the store, the cause is the last quoted
# text.
_MESSAGE: Final = re.compile(r"<Message>([^<\n]+)")
_CAUSE: Final = re.compile(r'"(.+)",?$', re.MULTILINE)
_CREDENTIAL: Final = re.compile(r"(AWS|AZURE|GOOGLE)_\w*(KEY|KEY_ID|SECRET|TOKEN)")
"""The names of environment variables with credentials."""
_SHORTEST_CREDENTIAL: Final = 8
"""Shorter values could be ordinary words of a message."""
_IN_URL: Final = re.compile(r"[^/]*://[^/@]*:.*@")
"""A URL with a password."""
_RETRIES: Final[Any] = {"max_retries": 2, "retry_timeout": timedelta(seconds=20)}
"""The library's own retries, per request. They are few, because callers retry anyway and should
learn of failures soon."""


class Stored(NamedTuple):
    """An object as listed by the store. ``time`` is when the store received it, by the store's
    clock."""

    name: str
    size: int
    time: float


class Archive:
    """An archive at ``url``, such as ``s3://bucket/folder`` or ``file:///backups``.

    Args:
        recipient: the age public key to encrypt everything for.
        identity: the file with the age private key for reading encrypted backups.
        signed_by: the public keys to trust. By default, the oldest key in the archive is trusted.
        make: create the directory of a ``file://`` archive if it does not exist.

    Raises:
        BackupError: the URL is not valid, or a library is missing.
        ArchiveError: the directory does not exist.
    """

    def __init__(
        self,
        url: str,
        *,
        recipient: str = "",
        identity: str = "",
        signed_by: Collection[str] = (),
        make: bool = False,
    ) -> None:
        self.url = url
        self._signed_by = frozenset(signed_by)
        self.signer: SigningKey | None = None
        """Signs everything that is written. Only tests write unsigned objects."""
        self.genuine = frozenset[int]()
        """Hashes of the names whose signatures the last listing verified."""
        self._recipient = recipient
        self._identity = identity
        self._unread: dict[Backup, Backup] = {}
        """Objects that were written but not yet read back, by the backup that was to be saved."""
        if recipient:
            check_recipient(recipient)
        self._folder = _folder(url) if url.startswith("file://") else None
        if self._folder is not None:
            _check_folder(url, self._folder, make)
        self._store = _open(url, self._folder)

    @property
    def keys(self) -> frozenset[str]:
        """The trusted public keys: those that were passed in, and the key of `signer`."""
        return self._signed_by | {self.signer.public} if self.signer else self._signed_by

    async def clusters(self) -> list[int]:
        """Return the ids of the clusters that have backups in this archive."""
        import obstore

        with self._reported("cannot be listed"):
            if self._folder is not None:
                names = await asyncio.to_thread(_folders, self._folder)
            else:
                found = await obstore.list_with_delimiter_async(self._store)
                names = [prefix.rpartition("/")[2] for prefix in found["common_prefixes"]]
        return sorted(int(name, 16) for name in names if _CLUSTER.fullmatch(name))

    async def pages(self, folder: str) -> AsyncIterator[list[Stored]]:
        """List everything in a folder, a few hundred objects at a time."""
        import obstore

        with self._reported("cannot be listed"):
            if self._folder is not None:
                files = _files(self._folder, folder)
                while found := await asyncio.to_thread(lambda: list(islice(files, _LISTED))):
                    yield found
                return
            async for page in obstore.list(self._store, f"{folder}/", chunk_size=_LISTED):
                yield [
                    Stored(one["path"], one["size"], one["last_modified"].timestamp())
                    for one in page
                ]

    async def has(self, name: str) -> bool:
        """Whether an object exists. Raises ArchiveError if the archive does not respond."""
        import obstore

        with self._reported("cannot be read"):
            try:
                await obstore.head_async(self._store, name)
            except FileNotFoundError:
                return False
        return True

    async def save(self, backup: Backup, source: Path) -> Backup:
        """Write a file as a new object, then read it back to verify what the store has kept. Return
        the backup with its name and size.

        If reading fails, the next call for the same backup only retries the reading. Otherwise, a
        store that can be written but not read would fill up with copies.
        """
        written = self._unread.pop(backup, None) or await self._write(backup, source)
        try:
            # `_read` verifies the checksum. The content itself is not needed, so ``len`` discards
            # it.
            await self._read(written, len)
        except ArchiveError:
            self._unread[backup] = written
            raise
        return written

    async def _write(self, backup: Backup, source: Path) -> Backup:
        if not self._recipient:
            return await self._put(backup, source)
        secret = source.with_name(source.name + ENCRYPTED)
        try:
            await asyncio.to_thread(encrypt, source, secret, self._recipient)
            return await self._put(backup, secret, ENCRYPTED)
        finally:
            secret.unlink(missing_ok=True)

    async def _put(self, backup: Backup, source: Path, suffix: str = "") -> Backup:
        import obstore

        self._enter(backup.cluster)
        named = await asyncio.to_thread(self._name_file, backup, source, suffix)
        with self._reported("cannot be written"):
            await obstore.put_async(self._store, named.name, source, max_concurrency=_AT_ONCE)
        return named

    def _name_file(self, backup: Backup, source: Path, suffix: str) -> Backup:
        sums = Sums()
        with source.open("rb") as file:
            while piece := file.read(1 << 20):
                sums.add(piece)
        return self._named(backup, sums, suffix)

    def _named(self, backup: Backup, sums: Sums, suffix: str = "") -> Backup:
        """Return a backup with the name for an object with this content."""
        digest = digest_of(sums.sha256) if self.signer else ""
        named = backup._replace(size=sums.size, crc=sums.crc, digest=digest).named()
        named = named._replace(name=named.name + suffix)
        return self.signer.sign(named) if self.signer else named

    async def note(self, backup: Backup, fields: dict[str, int]) -> None:
        """Write a small object that contains no secrets."""
        data, sums = json.dumps(fields).encode(), Sums()
        sums.add(data)
        await self.write(backup.cluster, self._named(backup, sums).name, data)

    async def write(self, cluster: int, name: str, data: bytes) -> None:
        """Write a small object into the folder of a cluster."""
        import obstore

        self._enter(cluster)
        with self._reported("cannot be written"):
            await obstore.put_async(self._store, name, data)

    def _enter(self, cluster: int) -> None:
        """For a local archive, create the cluster's directory, readable only by its owner. Raises
        ArchiveError if the archive itself is missing: if a network share is not mounted, backups
        would otherwise fill the disk below the mount point."""
        if self._folder is not None:
            with self._reported("cannot be written"):
                (self._folder / f"{cluster:016x}").mkdir(mode=0o700, exist_ok=True)

    async def load(self, backup: Backup, target: Path) -> None:
        """Download an object to a new file. The result is decrypted but still compressed.

        Raises DamagedBackup, or ArchiveError if the archive does not respond.
        """
        with new_file(target) as file:
            await self._read(backup, file.write)
        if backup.name.endswith(ENCRYPTED):
            plain = target.with_name(f"{target.name}.plain")
            try:
                await asyncio.to_thread(decrypt, target, plain, self._identity)
            except ValueError as error:
                raise DamagedBackup(backup, str(error)) from None
            plain.replace(target)

    async def _read(self, backup: Backup, take: Callable[[Any], object]) -> None:
        """Call ``take`` with each piece, in a thread. Raises DamagedBackup at the end if the
        content does not match the checksums in the name."""
        if not backup.size:
            raise DamagedBackup(backup, "it is empty")
        sums = Sums()

        def use(piece: Any) -> None:
            take(piece)
            sums.add(piece)

        start, length = 0, PIECE
        while start < backup.size:
            piece = await self._piece(backup, start, min(length, backup.size - start))
            await asyncio.to_thread(use, piece)
            # If only a short piece came through, request the next one with the same length. The
            # full length would probably fail again.
            start, length = start + len(piece), max(len(piece), LEAST_PIECE)
        if sums.crc != backup.crc or backup.digest not in ("", digest_of(sums.sha256)):
            raise DamagedBackup(backup, "its content has changed since it was written")

    async def _piece(self, backup: Backup, start: int, length: int) -> Any:
        """Return up to ``length`` bytes of an object from ``start``, or fewer if the connection is
        slow."""
        import obstore

        for pause in _PAUSES:
            try:
                found = await obstore.get_range_async(
                    self._store, backup.name, start=start, length=length
                )
                if found:
                    return found
                failure: Exception = EOFError("the response was empty")
            except FileNotFoundError:
                raise DamagedBackup(backup, "it is missing") from None
            except Exception as error:
                failure = error
            # The library gives up on a request after 30 s, which is too short for large pieces on a
            # slow line.
            length = min(length, max(length // 4, LEAST_PIECE))
            await asyncio.sleep(pause)
        with self._reported("cannot be read"):
            raise failure

    async def delete(self, backups: Sequence[Backup]) -> None:
        """Delete objects in order, one at a time, so that the rest stays usable if this is
        interrupted."""
        import obstore

        with self._reported("does not permit deleting old backups"):
            for backup in backups:
                with suppress(FileNotFoundError):  # another member deleted it first
                    await obstore.delete_async(self._store, backup.name)

    @contextmanager
    def _reported(self, what: str) -> Iterator[None]:
        """Turn any error of the store or the network into an ArchiveError."""
        try:
            yield
        except Exception as error:
            raise ArchiveError(f"{self.url} {what}: {_reason(error)}") from None


# The library cannot list a folder that contains a loop of symbolic links, or a name that is not
# valid UTF-8. Anyone who can add files could create one, and stop all backups and restores.


def _folders(archive: Path) -> list[str]:
    """Return the names of the folders in an archive."""
    return [name for name in os.listdir(archive) if (archive / name).is_dir()]


def _files(archive: Path, folder: str) -> Iterator[Stored]:
    """List the files in a folder of an archive, except symbolic links. Their time is the system's
    ctime, because owners can set the modification time freely."""
    waiting = [folder]
    while waiting:
        inside = waiting.pop()
        with suppress(FileNotFoundError), os.scandir(archive / inside) as entries:
            for entry in entries:
                name = f"{inside}/{entry.name}"
                if entry.is_dir(follow_symlinks=False):
                    if name.count("/") < _DEPTH:
                        waiting.append(name)
                elif entry.is_file(follow_symlinks=False):
                    with suppress(FileNotFoundError):  # deleted meanwhile
                        status = entry.stat(follow_symlinks=False)
                        yield Stored(name, status.st_size, status.st_ctime)


def _folder(url: str) -> Path:
    folder = Path(url.removeprefix("file://"))
    if not folder.is_absolute():
        raise BackupError(f"{url}: use an absolute path, such as file:///backups")
    return folder


def _check_folder(url: str, folder: Path, make: bool) -> None:
    if make:
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise BackupError(f"cannot create {url}: {error.strerror}") from None
    elif not folder.is_dir():
        raise ArchiveError(f"{url}: the directory does not exist")


def _open(url: str, folder: Path | None) -> ObjectStore:
    try:
        import zstandard  # noqa: F401 - otherwise, the first backup would fail hours later
        from obstore.store import LocalStore, from_url
    except ImportError:
        raise BackupError(MISSING) from None
    if folder is not None:
        return LocalStore(folder)
    if "://" not in url:
        raise BackupError(
            f'"{url}" is not a valid archive URL. For a directory, use file:///backups'
        )
    if _IN_URL.match(url):
        # The library would ignore the password, or repeat a part of it in an error.
        raise BackupError(
            f"{url}: an archive's URL must not contain credentials. Set them as environment"
            " variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    try:
        return from_url(url, retry_config=_RETRIES)
    except Exception as error:
        raise BackupError(f'"{url}" is not a valid archive URL: {_reason(error)}') from None


def _reason(error: Exception) -> str:
    """Return the message of the store or the network, without the request, settings and source
    location that the library adds, and without credentials, which some stores repeat."""
    text = str(error)
    for name, value in os.environ.items():
        if _CREDENTIAL.fullmatch(name) and len(value) >= _SHORTEST_CREDENTIAL:
            text = text.replace(value, "(hidden)")
    if message := _MESSAGE.search(text):
        return message[1]
    first, _, source = text.partition("\n")
    reason = first.rpartition(" - ")[2]
    causes = _CAUSE.findall(source) if reason.startswith("HTTP error") else ()
    return causes[-1] if causes else reason


class Sums:
    """The size and checksums of the data added so far."""

    def __init__(self) -> None:
        self.size = self.crc = 0
        self.sha256 = hashlib.sha256()

    def add(self, data: Any) -> None:
        self.size, self.crc = self.size + len(data), zlib.crc32(data, self.crc)
        self.sha256.update(data)
