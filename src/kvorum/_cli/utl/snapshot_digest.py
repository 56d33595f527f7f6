"""The SHA-256 checksum at the end of a backup, as `etcdctl snapshot save` writes it."""

from __future__ import annotations

import hashlib
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final, Self

from kvorum._cli.framework.errors import CommandError
from kvorum._common.progress import report_phase

DIGEST_BYTES: Final = 32
_SECTOR_BYTES: Final = 512
"""The size of a database is a multiple of this, so a file's size shows whether it has a
checksum."""
_READ_CHUNK_BYTES: Final = 1 << 20


def has_digest(path: Path) -> bool:
    return path.stat().st_size % _SECTOR_BYTES == DIGEST_BYTES


class DigestVerifier:
    """Computes the checksum of a backup in a thread, while the file is read for other purposes. If
    ``required`` is False (--skip-hash-check), nothing is checked.

    Raises `CommandError` immediately if a checksum is needed and the file has none.
    """

    def __init__(self, path: Path, *, required: bool) -> None:
        self._path = path
        self._length = path.stat().st_size - DIGEST_BYTES
        self._remaining = self._length
        self._stopped = False
        self._pool = ThreadPoolExecutor(1) if required else None
        self._computed: Future[bytes] | None = None
        if required and not has_digest(path):
            raise CommandError("snapshot missing hash but --skip-hash-check=false")

    def _compute_sha256(self) -> bytes:
        digest = hashlib.sha256()
        with self._path.open("rb") as file:
            # Stop early if the other work has failed.
            while not self._stopped and (
                chunk := file.read(min(_READ_CHUNK_BYTES, self._remaining))
            ):
                digest.update(chunk)
                self._remaining -= len(chunk)
        return digest.digest()

    def check(self) -> None:
        """Wait for the result. Raises `CommandError` if the checksum does not match, and
        OSError."""
        if self._computed is None:
            return
        report_phase("Verifying the checksum", lambda: 1 - self._remaining / max(self._length, 1))
        computed = self._computed.result()
        with self._path.open("rb") as file:
            file.seek(self._length)
            stored = file.read()
        if stored != computed:
            raise CommandError(
                f"expected sha256 {stored.hex()}, got {computed.hex()}: the backup is damaged. To"
                " see what can still be read, run `kvorumutl verify` on it"
            )

    def __enter__(self) -> Self:
        if self._pool is not None:
            self._computed = self._pool.submit(self._compute_sha256)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped = True
        if self._pool is not None:
            self._pool.shutdown()
