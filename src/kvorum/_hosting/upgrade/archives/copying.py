"""Stores objects under their new names, and reads them back."""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections.abc import Callable, Collection, Iterable
from contextlib import nullcontext, suppress
from tempfile import TemporaryFile
from typing import IO, Final

from kvorum._hosting.upgrade.archives.renaming import Copy
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import CorruptBackupError
from kvorum._operations.backup.object_names import ENCRYPTED_SUFFIX, BackupObject
from kvorum._operations.backup.signing import encode_digest

_CONCURRENCY: Final = 8
"""Most objects are small, so latency dominates."""
_LARGE_BYTES: Final = 4 << 20
"""Only one larger object is copied at a time, which limits the memory and the temporary space."""


class Copier:
    """``existing`` has the names that an interrupted conversion may have written."""

    def __init__(self, archive: Archive, existing: Collection[str]) -> None:
        self._archive, self._existing = archive, existing

    async def copy_all(self, copies: Iterable[Copy], on_copied: Callable[[Copy], None]) -> None:
        """Raises UpgradeError if an original is damaged, BackupError and OSError."""
        pending, large_turn = iter(copies), asyncio.Lock()

        async def work() -> None:
            for copy in pending:
                async with large_turn if copy.target.size > _LARGE_BYTES else nullcontext():
                    await self._copy(copy)
                on_copied(copy)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_CONCURRENCY):
                    group.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _copy(self, copy: Copy) -> None:
        with TemporaryFile() as file:
            target = self._name(copy, await self._download(copy, file))
            if target.name in self._existing:
                with suppress(CorruptBackupError):
                    await self._archive.verify(target)
                    return
            await self._archive.write_file(target.name, file)
        await self._archive.verify(target)

    async def _download(self, copy: Copy, file: IO[bytes]) -> str:
        """Return the digest of the original."""
        backup, sha256, crc = copy.original.backup, hashlib.sha256(), 0
        async for chunk in self._archive.read_chunks(backup):
            file.write(chunk)
            sha256.update(chunk)
            crc = zlib.crc32(chunk, crc)
        digest = encode_digest(sha256)
        if crc != copy.original.crc or backup.digest not in ("", digest):
            raise UpgradeError(
                f"{backup.display_name} is damaged or forged: its content has changed since it was"
                " written. Only if you give up the moments that need it, move it out of the archive"
            )
        return digest

    def _name(self, copy: Copy, digest: str) -> BackupObject:
        target = copy.target._replace(digest=digest).with_new_name(copy.nonce)
        suffix = ENCRYPTED_SUFFIX if copy.original.backup.is_encrypted else ""
        return target._replace(name=self._archive.sign(target.name + suffix))
