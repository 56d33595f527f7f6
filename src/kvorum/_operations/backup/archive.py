"""List, read and write the objects in an archive."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from kvorum._common.fsync import durable_rename, fsync_directory
from kvorum._operations.backup.bucket_listing import (
    LIST_PAGE_SIZE,
    StoredObjectInfo,
    list_directories,
    list_objects,
)
from kvorum._operations.backup.compression_encryption import (
    create_private_file,
    decrypt_file,
    encrypt_file,
)
from kvorum._operations.backup.errors import ArchiveAccessError, BackupError, CorruptBackupError
from kvorum._operations.backup.object_names import ENCRYPTED_SUFFIX, BackupObject
from kvorum._operations.backup.object_store import describe_error, open_store
from kvorum._operations.backup.signing import NO_KEY, SigningKey, encode_digest
from kvorum._operations.backup.upload import upload

# Imported inside the methods, because the library is installed only where backups are used.
if TYPE_CHECKING:
    from obstore.store import ObjectStore

_READ_CHUNK_BYTES: Final = 64 << 10
"""The least bytes to read at a time. If the connection breaks, only that chunk is read again."""
_FILE_CHUNK_BYTES: Final = 1 << 20
_MAX_DEPTH: Final = 3
"""Number of directories above a backup: those of its cluster, timeline and kind."""
_CLUSTER_ID_PATTERN: Final = re.compile(r"[0-9a-f]{16}", re.ASCII)
_RETRY_DELAYS_SECONDS: Final = (0.5, 2.0, 4.0)
"""Seconds to wait after each attempt to read that has made no progress."""
_MISSING_CHECKSUM_PATTERN: Final = re.compile("checksum|content-md5", re.IGNORECASE)
_TEMPORARY_DIRECTORY: Final = "tmp"
"""Where the files of a ``file://`` archive are written before they get their names."""
_TEMPORARY_FILE_SECONDS: Final = 86400
"""The age at which a file in that directory counts as left behind."""


class Archive:
    """An archive at ``url``, such as ``s3://bucket/prefix`` or ``file:///backups``.

    Args:
        identity: the file with the age private key for reading encrypted backups.
        private_keys: further age private keys, which come from secrets of ``embed.join``.
        create: create the directory of a ``file://`` archive if it does not exist.

    Raises:
        BackupError: the URL is not valid, or a library is missing.
        ArchiveAccessError: the directory does not exist.
    """

    def __init__(
        self,
        url: str,
        *,
        identity: str = "",
        private_keys: Sequence[str] = (),
        create: bool = False,
    ) -> None:
        self.url = url
        self.signer: SigningKey | None = None
        self.verified = set[int]()
        """Hashes of the signatures that listings have verified."""
        self.identity = identity
        self.private_keys = private_keys
        self._unverified: dict[BackupObject, BackupObject] = {}
        """Objects that were written but not yet read back, by the backup that was to be saved."""
        self._timeouts = Counter[Path]()
        """How often the upload of each file has timed out in a row."""
        self._directory = _parse_file_url(url) if url.startswith("file://") else None
        if self._directory is not None:
            _check_or_create_directory(url, self._directory, create)
        self._store = open_store(url, self._directory)

    @cached_property
    def _upload_store(self) -> ObjectStore:
        return open_store(self.url, self._directory, for_uploads=True)

    @property
    def key(self) -> str:
        """The public key of `signer`, which signs everything that is written, or `NO_KEY`."""
        return self.signer.public_key if self.signer else NO_KEY

    def sign(self, name: str) -> str:
        return self.signer.sign_name(name) if self.signer else name

    async def list_cluster_ids(self) -> list[int]:
        """Return the ids of the clusters that have backups in this archive."""
        with self._wrap_store_errors("cannot be listed"):
            if self._directory is not None:
                names = await asyncio.to_thread(_list_subdirectories, self._directory)
            else:
                names = await list_directories(self._store)
        return sorted(int(name, 16) for name in names if _CLUSTER_ID_PATTERN.fullmatch(name))

    async def list_object_pages(
        self, directory: str, after: str = ""
    ) -> AsyncIterator[list[StoredObjectInfo]]:
        """List everything in a directory, a few hundred objects at a time. Names up to ``after``
        are left out."""
        with self._wrap_store_errors("cannot be listed"):
            if self._directory is not None:
                files = _walk_local_files(self._directory, directory)
                files = (info for info in files if info.name > after)
                while batch := await asyncio.to_thread(lambda: list(islice(files, LIST_PAGE_SIZE))):
                    yield batch
                await self._check_still_mounted()
                return
            async for page in list_objects(self._store, directory, after):
                yield page

    async def has_object(self, name: str) -> bool:
        """Whether an object exists. Raises ArchiveAccessError if the archive does not respond."""
        import obstore

        with self._wrap_store_errors("cannot be read"):
            try:
                await obstore.head_async(self._store, name)
            except FileNotFoundError:
                await self._check_still_mounted()
                return False
        return True

    async def _check_still_mounted(self) -> None:
        """Raise ArchiveAccessError if the directory of a ``file://`` archive is gone. That is an
        outage, which says nothing about the objects in it."""
        if self._directory is not None:
            await asyncio.to_thread(_check_or_create_directory, self.url, self._directory, False)

    async def upload_and_verify(
        self, backup: BackupObject, source: Path, recipient: str = ""
    ) -> BackupObject:
        """Write a file as a new object, then read it back to verify what the store has saved.
        Return the backup with its name and size. ``recipient`` is the age key to encrypt it for.

        If reading fails, the next call for the same backup only retries the read. Otherwise, a
        store that can be written but not read would fill up with copies.
        """
        written = self._unverified.pop(backup, None) or await self._encrypt_and_upload(
            backup, source, recipient
        )
        try:
            await self.verify(written)
        except ArchiveAccessError:
            self._unverified[backup] = written
            raise
        return written

    async def verify(self, backup: BackupObject) -> None:
        """Read an object, and raise CorruptBackupError unless it has the digest in its name."""
        await self._read_and_verify(backup, len)  # which discards the content

    async def _encrypt_and_upload(
        self, backup: BackupObject, source: Path, recipient: str
    ) -> BackupObject:
        if not recipient:
            return await self._upload_file(backup, source)
        encrypted = source.with_name(source.name + ENCRYPTED_SUFFIX)
        try:
            await asyncio.to_thread(encrypt_file, source, encrypted, recipient)
            return await self._upload_file(backup, encrypted, ENCRYPTED_SUFFIX)
        finally:
            encrypted.unlink(missing_ok=True)

    async def _upload_file(
        self, backup: BackupObject, source: Path, suffix: str = ""
    ) -> BackupObject:
        with source.open("rb") as file:
            named = await asyncio.to_thread(self._name_backup, backup, file, suffix)
        with self._wrap_store_errors("cannot be written"), source.open("rb") as file:
            attempt = self._timeouts.pop(source, 0)
            try:
                await self._write(named.name, file, attempt)
            except Exception as error:
                if attempts := attempt + isinstance(error, TimeoutError):
                    self._timeouts[source] = attempts
                raise
        return named

    async def _write(self, name: str, file: IO[bytes], attempt: int = 0) -> None:
        """Store an object durably. It is never visible before it is complete."""
        if self._directory is not None:
            # The library does not sync its files.
            temporary = await asyncio.to_thread(_prepare_local_file, self._directory, name)
            await upload(self._upload_store, temporary, file, attempt)
            await asyncio.to_thread(_rename_local_file, self._directory, temporary, name)
            return
        try:
            await upload(self._upload_store, name, file, attempt)
        except Exception as error:
            # Buckets with object locks require a checksum, and some other stores reject it.
            if not _MISSING_CHECKSUM_PATTERN.search(describe_error(error)):
                raise
            store = open_store(self.url, None, for_uploads=True, checksums=True)
            await upload(store, name, file, attempt)
            self._upload_store = store

    def _name_backup(self, backup: BackupObject, file: IO[bytes], suffix: str = "") -> BackupObject:
        """Return a backup with the name for an object with this content."""
        digest = encode_digest(hashlib.file_digest(file, "sha256"))  # type: ignore[arg-type]
        named = backup._replace(size=file.seek(0, os.SEEK_END), digest=digest).with_new_name()
        return named._replace(name=self.sign(named.name + suffix), signer=self.key)

    async def write_json_marker(self, backup: BackupObject, fields: dict[str, int]) -> None:
        """Write a small object that contains no secrets."""
        data = json.dumps(fields).encode()
        await self.write_object(self._name_backup(backup, BytesIO(data)).name, data)

    async def write_object(self, name: str, data: bytes) -> None:
        """Write a small object with a new name."""
        await self.write_file(name, BytesIO(data))

    async def write_file(self, name: str, file: IO[bytes]) -> None:
        """Write a whole file as an object."""
        with self._wrap_store_errors("cannot be written"):
            await self._write(name, file)

    async def read_object(self, name: str, size: int) -> bytes:
        """Return the first ``size`` bytes of a small object, or nothing if it is gone."""
        import obstore

        with self._wrap_store_errors("cannot be read"), suppress(FileNotFoundError):
            if size:
                return bytes(await obstore.get_range_async(self._store, name, start=0, length=size))
        return b""

    async def download(self, backup: BackupObject, target: Path) -> None:
        """Download an object to a new file. The result is decrypted but still compressed.

        Raises CorruptBackupError, or ArchiveAccessError if the archive does not respond.
        """
        with create_private_file(target) as file:
            await self._read_and_verify(backup, file.write)
        if backup.is_encrypted:
            decrypted = target.with_name(f"{target.name}.plain")
            try:
                await asyncio.to_thread(
                    decrypt_file, target, decrypted, self.identity, self.private_keys
                )
            except ValueError as error:
                raise CorruptBackupError(backup, str(error)) from None
            decrypted.replace(target)

    async def _read_and_verify(
        self, backup: BackupObject, on_chunk: Callable[[Any], object]
    ) -> None:
        """Call ``on_chunk`` with each chunk, in a thread. Raises CorruptBackupError at the end if
        the content does not match the digest in the name."""
        sha256 = hashlib.sha256()

        def consume_chunk(chunk: Any) -> None:
            on_chunk(chunk)
            sha256.update(chunk)

        async for chunk in self.read_chunks(backup):
            await asyncio.to_thread(consume_chunk, chunk)
        if encode_digest(sha256) != backup.digest:
            raise CorruptBackupError(backup, "its content has changed since it was written")

    async def read_chunks(self, backup: BackupObject) -> AsyncIterator[Any]:
        """Yield the content of an object. If the connection breaks, continue where it did."""
        import obstore

        position, delays = 0, iter(_RETRY_DELAYS_SECONDS)
        while position < backup.size:
            try:
                options: Any = {"range": (position, backup.size)} if position else {}
                response = await obstore.get_async(self._store, backup.name, options=options)
                if (size := response.meta["size"]) != backup.size:
                    raise CorruptBackupError(backup, f"it has {size} of {backup.size} bytes")
                chunks = (
                    response.stream(_READ_CHUNK_BYTES)
                    if self._directory is None
                    else self._read_ranges(backup, position)
                )
                async for chunk in chunks:
                    yield chunk
                    position, delays = position + len(chunk), iter(_RETRY_DELAYS_SECONDS)
                if position < backup.size:
                    raise EOFError("the response has ended early")
            except CorruptBackupError:
                raise
            except FileNotFoundError:
                await self._check_still_mounted()
                raise CorruptBackupError(backup, "it is missing") from None
            except Exception:
                if (delay := next(delays, None)) is None:
                    with self._wrap_store_errors("cannot be read"):
                        raise
                await asyncio.sleep(delay)

    async def _read_ranges(self, backup: BackupObject, position: int) -> AsyncIterator[Any]:
        """Yield the rest of a local file. The library's stream switches threads for every 8 KiB of
        it, and on a busy machine, the sidecar waits for the CPU each time."""
        import obstore

        for start in range(position, backup.size, _FILE_CHUNK_BYTES):
            end = min(start + _FILE_CHUNK_BYTES, backup.size)
            yield await obstore.get_range_async(self._store, backup.name, start=start, end=end)

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects in order, one at a time, so that the rest stays usable if this is
        interrupted."""
        import obstore

        with self._wrap_store_errors("does not permit deleting old backups"):
            for name in names:
                with suppress(FileNotFoundError):  # another member deleted it first
                    await obstore.delete_async(self._store, name)
        if self._directory is not None:
            await asyncio.to_thread(_remove_empty_directories, self._directory, names)

    @contextmanager
    def _wrap_store_errors(self, problem: str) -> Iterator[None]:
        """Turn any error of the store or the network into an ArchiveAccessError."""
        try:
            yield
        except ArchiveAccessError:
            raise
        except Exception as error:
            raise ArchiveAccessError(f"{self.url} {problem}: {describe_error(error)}") from None


def _prepare_local_file(archive: Path, name: str) -> str:
    """Return a temporary name for an object, and delete what crashes have left behind.

    This fails if the archive itself is missing: if a network share is not mounted, backups would
    otherwise fill the disk below the mount point.
    """
    cluster = name.partition("/")[0]
    (archive / cluster).mkdir(mode=0o700, exist_ok=True)
    for info in _walk_local_files(archive, f"{cluster}/{_TEMPORARY_DIRECTORY}"):
        if info.time < time.time() - _TEMPORARY_FILE_SECONDS:
            with suppress(OSError):
                (archive / info.name).unlink()
    return f"{cluster}/{_TEMPORARY_DIRECTORY}/{secrets.token_hex(8)}"


def _rename_local_file(archive: Path, temporary: str, name: str) -> None:
    """Give a file its name, so that both survive a power failure."""
    _, *directories = reversed(Path(name).parents)
    for directory in directories:
        (archive / directory).mkdir(mode=0o700, exist_ok=True)
        # Also if it exists: whoever has created it may not have synced its name.
        fsync_directory((archive / directory).parent)
    durable_rename(archive / temporary, archive / name)


def _remove_empty_directories(archive: Path, deleted: Sequence[str]) -> None:
    """An empty directory would count as a cluster, unlike in a bucket."""
    directories = {parent for name in deleted for parent in Path(name).parents[:-1]}
    directories |= {Path(one.parts[0], _TEMPORARY_DIRECTORY) for one in directories}
    for directory in sorted(directories, reverse=True):
        with suppress(OSError):
            (archive / directory).rmdir()


# The library cannot list a directory that contains a loop of symbolic links, or a name that is not
# valid UTF-8. Anyone who can add files could create one, and stop all backups and restores.


def _list_subdirectories(archive: Path) -> list[str]:
    """Return the names of the directories in an archive."""
    return [name for name in os.listdir(archive) if (archive / name).is_dir()]


def _walk_local_files(archive: Path, directory: str) -> Iterator[StoredObjectInfo]:
    """List the files in a directory of an archive, except symbolic links. Owners can date a file
    ahead, but not its ctime."""
    pending = [directory]
    while pending:
        parent = pending.pop()
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(archive / parent) as entries,
        ):
            for entry in entries:
                name = f"{parent}/{entry.name}"
                if entry.is_dir(follow_symlinks=False):
                    if name.count("/") < _MAX_DEPTH:
                        pending.append(name)
                elif entry.is_file(follow_symlinks=False):
                    with suppress(FileNotFoundError):  # deleted meanwhile
                        stat = entry.stat(follow_symlinks=False)
                        yield StoredObjectInfo(
                            name, stat.st_size, min(stat.st_mtime, stat.st_ctime)
                        )


def _parse_file_url(url: str) -> Path:
    directory = Path(url.removeprefix("file://"))
    if not directory.is_absolute():
        raise BackupError(f"{url}: use an absolute path, such as file:///backups")
    return directory


def _check_or_create_directory(url: str, directory: Path, create: bool) -> None:
    if create:
        try:
            missing = [one for one in (directory, *directory.parents) if not one.exists()]
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for created in missing:
                fsync_directory(created.parent)
        except OSError as error:
            raise BackupError(f"cannot create {url}: {error.strerror}") from None
    elif not directory.is_dir():
        raise ArchiveAccessError(f"{url}: the directory does not exist")
