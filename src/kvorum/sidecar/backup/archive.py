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

from kvorum.sidecar.backup.compression_encryption import (
    MISSING_LIBRARIES_MESSAGE,
    create_private_file,
    decrypt_file,
    encrypt_file,
    validate_age_recipient,
)
from kvorum.sidecar.backup.errors import ArchiveAccessError, BackupError, CorruptBackupError
from kvorum.sidecar.backup.object_names import ENCRYPTED_SUFFIX, BackupObject
from kvorum.sidecar.backup.signing import SigningKey, encode_digest

# Imported inside the methods, because the library is installed only where backups are used.
if TYPE_CHECKING:
    from obstore.store import ObjectStore

READ_CHUNK_BYTES: Final = 4 << 20
"""Bytes to read at a time. If the connection breaks, only the current chunk is read again."""
MIN_READ_CHUNK_BYTES: Final = 64 << 10
_LIST_PAGE_SIZE: Final = 500
"""Number of names to process without a pause. This takes a few milliseconds."""
_MAX_DEPTH: Final = 3
"""Number of directories above a backup: those of its cluster, timeline and kind."""
_CLUSTER_ID_PATTERN: Final = re.compile(r"[0-9a-f]{16}", re.ASCII)
_UPLOAD_CONCURRENCY: Final = 4
"""Parts of an object to upload in parallel. Each takes 5 MiB of memory."""
_RETRY_DELAYS_SECONDS: Final = (0.5, 1.0, 2.0, 4.0, 0.0)
"""Seconds to wait after each failed attempt to read a chunk."""
# Stores describe errors in XML. Without a response from the store, the cause is the last quoted
# text.
_XML_MESSAGE_PATTERN: Final = re.compile(r"<Message>([^<\n]+)")
_CAUSE_PATTERN: Final = re.compile(r'"(.+)",?$', re.MULTILINE)
_CREDENTIAL_ENV_PATTERN: Final = re.compile(r"(AWS|AZURE|GOOGLE)_\w*(KEY|KEY_ID|SECRET|TOKEN)")
"""The names of environment variables with credentials."""
_MIN_CREDENTIAL_LENGTH: Final = 8
"""Shorter values could be ordinary words of a message."""
_URL_PASSWORD_PATTERN: Final = re.compile(r"[^/]*://[^/@]*:.*@")
"""A URL with a password."""
_RETRY_CONFIG: Final[Any] = {"max_retries": 2, "retry_timeout": timedelta(seconds=20)}
"""The library's own retries, per request. They are few, because callers retry anyway and should
learn of failures soon."""


class StoredObjectInfo(NamedTuple):
    """An object as listed by the store. ``time`` is when the store received it, by the store's
    clock."""

    name: str
    size: int
    time: float


class Archive:
    """An archive at ``url``, such as ``s3://bucket/prefix`` or ``file:///backups``.

    Args:
        recipient: the age public key to encrypt everything for.
        identity: the file with the age private key for reading encrypted backups.
        signed_by: the public keys to trust. By default, the oldest key in the archive is trusted.
        create: create the directory of a ``file://`` archive if it does not exist.

    Raises:
        BackupError: the URL is not valid, or a library is missing.
        ArchiveAccessError: the directory does not exist.
    """

    def __init__(
        self,
        url: str,
        *,
        recipient: str = "",
        identity: str = "",
        signed_by: Collection[str] = (),
        create: bool = False,
    ) -> None:
        self.url = url
        self._signed_by = frozenset(signed_by)
        self.signer: SigningKey | None = None
        """Signs everything that is written. Only tests write unsigned objects."""
        self.verified_name_hashes = frozenset[int]()
        """Hashes of the names whose signatures the last listing verified."""
        self._recipient = recipient
        self._identity = identity
        self._unverified: dict[BackupObject, BackupObject] = {}
        """Objects that were written but not yet read back, by the backup that was to be saved."""
        if recipient:
            validate_age_recipient(recipient)
        self._directory = _parse_file_url(url) if url.startswith("file://") else None
        if self._directory is not None:
            _check_or_create_directory(url, self._directory, create)
        self._store = _open_object_store(url, self._directory)

    @property
    def trusted_keys(self) -> frozenset[str]:
        """The trusted public keys: those that were passed in, and the key of `signer`."""
        return self._signed_by | {self.signer.public_key} if self.signer else self._signed_by

    async def list_cluster_ids(self) -> list[int]:
        """Return the ids of the clusters that have backups in this archive."""
        import obstore

        with self._wrap_store_errors("cannot be listed"):
            if self._directory is not None:
                names = await asyncio.to_thread(_list_subdirectories, self._directory)
            else:
                listing = await obstore.list_with_delimiter_async(self._store)
                names = [prefix.rpartition("/")[2] for prefix in listing["common_prefixes"]]
        return sorted(int(name, 16) for name in names if _CLUSTER_ID_PATTERN.fullmatch(name))

    async def list_object_pages(self, directory: str) -> AsyncIterator[list[StoredObjectInfo]]:
        """List everything in a directory, a few hundred objects at a time."""
        import obstore

        with self._wrap_store_errors("cannot be listed"):
            if self._directory is not None:
                files = _walk_local_files(self._directory, directory)
                while batch := await asyncio.to_thread(
                    lambda: list(islice(files, _LIST_PAGE_SIZE))
                ):
                    yield batch
                return
            async for page in obstore.list(
                self._store, f"{directory}/", chunk_size=_LIST_PAGE_SIZE
            ):
                yield [
                    StoredObjectInfo(meta["path"], meta["size"], meta["last_modified"].timestamp())
                    for meta in page
                ]

    async def has_object(self, name: str) -> bool:
        """Whether an object exists. Raises ArchiveAccessError if the archive does not respond."""
        import obstore

        with self._wrap_store_errors("cannot be read"):
            try:
                await obstore.head_async(self._store, name)
            except FileNotFoundError:
                return False
        return True

    async def upload_and_verify(self, backup: BackupObject, source: Path) -> BackupObject:
        """Write a file as a new object, then read it back to verify what the store has saved.
        Return the backup with its name and size.

        If reading fails, the next call for the same backup only retries the read. Otherwise, a
        store that can be written but not read would fill up with copies.
        """
        written = self._unverified.pop(backup, None) or await self._encrypt_and_upload(
            backup, source
        )
        try:
            # `_read_and_verify` verifies the checksum. The content itself is not needed, so ``len``
            # discards it.
            await self._read_and_verify(written, len)
        except ArchiveAccessError:
            self._unverified[backup] = written
            raise
        return written

    async def _encrypt_and_upload(self, backup: BackupObject, source: Path) -> BackupObject:
        if not self._recipient:
            return await self._upload_file(backup, source)
        encrypted = source.with_name(source.name + ENCRYPTED_SUFFIX)
        try:
            await asyncio.to_thread(encrypt_file, source, encrypted, self._recipient)
            return await self._upload_file(backup, encrypted, ENCRYPTED_SUFFIX)
        finally:
            encrypted.unlink(missing_ok=True)

    async def _upload_file(
        self, backup: BackupObject, source: Path, suffix: str = ""
    ) -> BackupObject:
        import obstore

        self._ensure_cluster_directory(backup.cluster)
        named = await asyncio.to_thread(self._name_backup_from_file, backup, source, suffix)
        with self._wrap_store_errors("cannot be written"):
            await obstore.put_async(
                self._store, named.name, source, max_concurrency=_UPLOAD_CONCURRENCY
            )
        return named

    def _name_backup_from_file(
        self, backup: BackupObject, source: Path, suffix: str
    ) -> BackupObject:
        checksums = ChecksumAccumulator()
        with source.open("rb") as file:
            while chunk := file.read(1 << 20):
                checksums.update(chunk)
        return self._name_and_sign_backup(backup, checksums, suffix)

    def _name_and_sign_backup(
        self, backup: BackupObject, checksums: ChecksumAccumulator, suffix: str = ""
    ) -> BackupObject:
        """Return a backup with the name for an object with this content."""
        digest = encode_digest(checksums.sha256) if self.signer else ""
        named = backup._replace(
            size=checksums.size, crc=checksums.crc, digest=digest
        ).with_new_name()
        named = named._replace(name=named.name + suffix)
        return self.signer.sign_backup(named) if self.signer else named

    async def write_json_marker(self, backup: BackupObject, fields: dict[str, int]) -> None:
        """Write a small object that contains no secrets."""
        data, checksums = json.dumps(fields).encode(), ChecksumAccumulator()
        checksums.update(data)
        await self.write_object(
            backup.cluster, self._name_and_sign_backup(backup, checksums).name, data
        )

    async def write_object(self, cluster: int, name: str, data: bytes) -> None:
        """Write a small object into the directory of a cluster."""
        import obstore

        self._ensure_cluster_directory(cluster)
        with self._wrap_store_errors("cannot be written"):
            await obstore.put_async(self._store, name, data)

    async def read_object(self, name: str, size: int) -> bytes:
        """Return the first ``size`` bytes of a small object."""
        import obstore

        if not size:
            return b""
        with self._wrap_store_errors("cannot be read"):
            return bytes(await obstore.get_range_async(self._store, name, start=0, length=size))

    def _ensure_cluster_directory(self, cluster: int) -> None:
        """For a local archive, create the cluster's directory, readable only by its owner. Raises
        ArchiveAccessError if the archive itself is missing: if a network share is not mounted,
        backups would otherwise fill the disk below the mount point."""
        if self._directory is not None:
            with self._wrap_store_errors("cannot be written"):
                (self._directory / f"{cluster:016x}").mkdir(mode=0o700, exist_ok=True)

    async def download(self, backup: BackupObject, target: Path) -> None:
        """Download an object to a new file. The result is decrypted but still compressed.

        Raises CorruptBackupError, or ArchiveAccessError if the archive does not respond.
        """
        with create_private_file(target) as file:
            await self._read_and_verify(backup, file.write)
        if backup.name.endswith(ENCRYPTED_SUFFIX):
            decrypted = target.with_name(f"{target.name}.plain")
            try:
                await asyncio.to_thread(decrypt_file, target, decrypted, self._identity)
            except ValueError as error:
                raise CorruptBackupError(backup, str(error)) from None
            decrypted.replace(target)

    async def _read_and_verify(
        self, backup: BackupObject, on_chunk: Callable[[Any], object]
    ) -> None:
        """Call ``on_chunk`` with each chunk, in a thread. Raises CorruptBackupError at the end if
        the content does not match the checksums in the name."""
        if not backup.size:
            raise CorruptBackupError(backup, "it is empty")
        checksums = ChecksumAccumulator()

        def consume_chunk(chunk: Any) -> None:
            on_chunk(chunk)
            checksums.update(chunk)

        start, length = 0, READ_CHUNK_BYTES
        while start < backup.size:
            chunk = await self._read_chunk(backup, start, min(length, backup.size - start))
            await asyncio.to_thread(consume_chunk, chunk)
            # If only a short chunk came through, request the next one with the same length. The
            # full length would probably fail again.
            start, length = start + len(chunk), max(len(chunk), MIN_READ_CHUNK_BYTES)
        if checksums.crc != backup.crc or backup.digest not in (
            "",
            encode_digest(checksums.sha256),
        ):
            raise CorruptBackupError(backup, "its content has changed since it was written")

    async def _read_chunk(self, backup: BackupObject, start: int, length: int) -> Any:
        """Return up to ``length`` bytes of an object from ``start``, or fewer if the connection is
        slow."""
        import obstore

        for delay in _RETRY_DELAYS_SECONDS:
            try:
                data = await obstore.get_range_async(
                    self._store, backup.name, start=start, length=length
                )
                if data:
                    return data
                failure: Exception = EOFError("the response was empty")
            except FileNotFoundError:
                raise CorruptBackupError(backup, "it is missing") from None
            except Exception as error:
                failure = error
            # The library gives up on a request after 30 s, which is too short for large chunks on a
            # slow connection.
            length = min(length, max(length // 4, MIN_READ_CHUNK_BYTES))
            await asyncio.sleep(delay)
        with self._wrap_store_errors("cannot be read"):
            raise failure

    async def delete(self, backups: Sequence[BackupObject]) -> None:
        """Delete objects in order, one at a time, so that the rest stays usable if this is
        interrupted."""
        import obstore

        with self._wrap_store_errors("does not permit deleting old backups"):
            for backup in backups:
                with suppress(FileNotFoundError):  # another member deleted it first
                    await obstore.delete_async(self._store, backup.name)

    @contextmanager
    def _wrap_store_errors(self, problem: str) -> Iterator[None]:
        """Turn any error of the store or the network into an ArchiveAccessError."""
        try:
            yield
        except Exception as error:
            raise ArchiveAccessError(
                f"{self.url} {problem}: {_extract_error_message(error)}"
            ) from None


# The library cannot list a directory that contains a loop of symbolic links, or a name that is not
# valid UTF-8. Anyone who can add files could create one, and stop all backups and restores.


def _list_subdirectories(archive: Path) -> list[str]:
    """Return the names of the directories in an archive."""
    return [name for name in os.listdir(archive) if (archive / name).is_dir()]


def _walk_local_files(archive: Path, directory: str) -> Iterator[StoredObjectInfo]:
    """List the files in a directory of an archive, except symbolic links. Their time is the
    system's ctime, because owners can set the modification time freely."""
    pending = [directory]
    while pending:
        parent = pending.pop()
        with suppress(FileNotFoundError), os.scandir(archive / parent) as entries:
            for entry in entries:
                name = f"{parent}/{entry.name}"
                if entry.is_dir(follow_symlinks=False):
                    if name.count("/") < _MAX_DEPTH:
                        pending.append(name)
                elif entry.is_file(follow_symlinks=False):
                    with suppress(FileNotFoundError):  # deleted meanwhile
                        stat = entry.stat(follow_symlinks=False)
                        yield StoredObjectInfo(name, stat.st_size, stat.st_ctime)


def _parse_file_url(url: str) -> Path:
    directory = Path(url.removeprefix("file://"))
    if not directory.is_absolute():
        raise BackupError(f"{url}: use an absolute path, such as file:///backups")
    return directory


def _check_or_create_directory(url: str, directory: Path, create: bool) -> None:
    if create:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise BackupError(f"cannot create {url}: {error.strerror}") from None
    elif not directory.is_dir():
        raise ArchiveAccessError(f"{url}: the directory does not exist")


def _open_object_store(url: str, directory: Path | None) -> ObjectStore:
    try:
        import zstandard  # noqa: F401 - otherwise, the first backup would fail hours later
        from obstore.store import LocalStore, from_url
    except ImportError:
        raise BackupError(MISSING_LIBRARIES_MESSAGE) from None
    if directory is not None:
        return LocalStore(directory)
    if "://" not in url:
        raise BackupError(
            f'"{url}" is not a valid archive URL. For a directory, use file:///backups'
        )
    if _URL_PASSWORD_PATTERN.match(url):
        # The library would ignore the password, or repeat a part of it in an error.
        raise BackupError(
            f"{url}: an archive's URL must not contain credentials. Set them as environment"
            " variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    try:
        return from_url(url, retry_config=_RETRY_CONFIG)
    except Exception as error:
        raise BackupError(
            f'"{url}" is not a valid archive URL: {_extract_error_message(error)}'
        ) from None


def _extract_error_message(error: Exception) -> str:
    """Return the message of the store or the network, without the request, settings and source
    location that the library adds, and without credentials, which some stores repeat."""
    text = str(error)
    for name, value in os.environ.items():
        if _CREDENTIAL_ENV_PATTERN.fullmatch(name) and len(value) >= _MIN_CREDENTIAL_LENGTH:
            text = text.replace(value, "(hidden)")
    if message := _XML_MESSAGE_PATTERN.search(text):
        return message[1]
    first_line, _, details = text.partition("\n")
    reason = first_line.rpartition(" - ")[2]
    causes = _CAUSE_PATTERN.findall(details) if reason.startswith("HTTP error") else ()
    return causes[-1] if causes else reason


class ChecksumAccumulator:
    """The size and checksums of the data added so far."""

    def __init__(self) -> None:
        self.size = self.crc = 0
        self.sha256 = hashlib.sha256()

    def update(self, data: Any) -> None:
        self.size, self.crc = self.size + len(data), zlib.crc32(data, self.crc)
        self.sha256.update(data)
