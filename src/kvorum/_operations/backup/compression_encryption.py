"""Compress and encrypt files, in the formats of the ``zstd`` and ``age`` tools."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from kvorum._common.text_files import read_text
from kvorum._common.worker_processes import Worker, WorkerError
from kvorum._operations.backup.disk_space import check_free_space
from kvorum._operations.backup.errors import BackupError

MISSING_LIBRARIES_MESSAGE: Final = (
    "backups need libraries that are not installed: pip install obstore pyrage zstandard"
)
MAX_INLINE_ENCRYPT_BYTES: Final = 128 << 10
"""Maximum bytes to encrypt in this process. This takes a few milliseconds, during which the GIL is
held."""
ENCRYPT_NICENESS: Final = 5
_ZSTD_LEVEL: Final = 3
DECOMPRESS_CHUNK_BYTES: Final = 1 << 20
"""Bytes to decompress at a time, whatever their compressed size."""
_MAX_WINDOW_BYTES: Final = 8 << 20
"""Maximum window size for decompression, in bytes. ``zstd`` needs no more up to level 19."""
_PRIVATE_KEY_PREFIX: Final = "age-secret-key-"
_BECH32_DIGITS: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_GENERATOR: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)


def create_private_file(path: Path) -> IO[bytes]:
    """Create a file that only its owner can read, because backups contain everything in the
    store."""
    return open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600))


class CompressedWriter(NamedTuple):
    """A new file that is compressed as it is written. Raises BackupError when the disk is nearly
    full."""

    file: IO[bytes]
    stream: IO[bytes]

    def write(self, data: bytes) -> None:
        check_free_space(Path(self.file.name).parent, len(data), self.file.tell())
        self.stream.write(data)


@contextmanager
def open_compressed_writer(path: Path) -> Iterator[CompressedWriter]:
    """Write a compressed file. If an error occurs, the file is deleted."""
    import zstandard

    # With this checksum, the ``zstd`` tool can also detect corruption, without Kvorum.
    compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_checksum=True)
    try:
        with (
            create_private_file(path) as file,
            compressor.stream_writer(file, closefd=False) as stream,
        ):
            yield CompressedWriter(file, stream)
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def iter_decompressed_chunks(path: Path, size: int = DECOMPRESS_CHUNK_BYTES) -> Iterator[bytes]:
    """Yield the content of a compressed file, in chunks of ``size`` bytes, except for the last.

    Raises ValueError if it is corrupt. A truncated file is not detected here, but by the checksum
    in the object's name.
    """
    import zstandard

    decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW_BYTES)
    try:
        with path.open("rb") as file, decompressor.stream_reader(file) as reader:
            while chunk := reader.read(size):
                yield chunk
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None


def validate_age_recipient(key: str) -> None:
    """Raises BackupError if ``key`` is not a valid age public key."""
    age = _import_pyrage()
    try:
        age.x25519.Recipient.from_str(key)
    except age.RecipientError:
        raise BackupError(
            f'"{key}" is not a valid age public key. These keys start with age1'
        ) from None


def encrypt_file(source: Path, target: Path, recipient: str) -> None:
    """Encrypt a file. Large files are encrypted in another process, because the library does not
    release the GIL."""
    size = source.stat().st_size
    check_free_space(target.parent, size)
    if size <= MAX_INLINE_ENCRYPT_BYTES:
        _encrypt_in_process(source, target, recipient)
        return
    try:
        with Worker(niceness=ENCRYPT_NICENESS) as worker:
            worker.call(_encrypt_in_process, source, target, recipient)
    except WorkerError as error:
        raise BackupError(f"cannot encrypt {source.name}: {error}") from None


def _encrypt_in_process(source: Path, target: Path, recipient: str) -> None:
    age = _import_pyrage()
    with source.open("rb") as plaintext, create_private_file(target) as ciphertext:
        age.encrypt_io(plaintext, ciphertext, [age.x25519.Recipient.from_str(recipient)])


def decrypt_file(source: Path, target: Path, identity: str, others: Sequence[str] = ()) -> None:
    """Decrypt a file with the private keys in the file ``identity``, and ``others``. Raises
    BackupError if there is no key, and ValueError if none is the right one."""
    if not (keys := _collect_keys(identity, others)):
        raise BackupError(
            "the backups are encrypted: pass the file with the private key as --identity, or the"
            " secret of embed.join as --secret-file"
        )
    age = _import_pyrage()
    try:
        with source.open("rb") as ciphertext, create_private_file(target) as plaintext:
            age.decrypt_io(ciphertext, plaintext, keys)
    except age.DecryptError as error:
        raise ValueError(f"it cannot be decrypted: {error}") from None


def list_recipients(identity: str, others: Sequence[str] = ()) -> list[str]:
    """Return the public keys for the arguments of `decrypt_file`. Raises BackupError."""
    return sorted({str(key.to_public()) for key in _collect_keys(identity, others)})


def _collect_keys(identity: str, others: Sequence[str]) -> list[Any]:
    keys = [_import_pyrage().x25519.Identity.from_str(key) for key in others]
    return keys + _load_identities(identity) if identity else keys


def encode_private_key(seed: bytes) -> str:
    """Return 32 random bytes as an age private key. That is Bech32 (BIP 173), which the library can
    only read."""
    number = int.from_bytes(seed) << 4  # 52 digits of five bits
    digits = [number >> shift & 31 for shift in range(255, -1, -5)]
    prefix = _PRIVATE_KEY_PREFIX.encode()
    expanded = [*(byte >> 5 for byte in prefix), 0, *(byte & 31 for byte in prefix)]
    checksum = 1
    for digit in (*expanded, *digits, *[0] * 6):
        overflow, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ digit
        for bit, term in enumerate(_BECH32_GENERATOR):
            if overflow >> bit & 1:
                checksum ^= term
    digits += [(checksum ^ 1) >> shift & 31 for shift in range(25, -1, -5)]
    return f"{_PRIVATE_KEY_PREFIX}1{''.join(_BECH32_DIGITS[one] for one in digits)}".upper()


def _load_identities(identity: str) -> list[Any]:
    age = _import_pyrage()
    try:
        words = re.sub("#.*", "", read_text(identity)).split()
        keys = [age.x25519.Identity.from_str(word) for word in words if word.startswith("AGE-")]
    except (OSError, ValueError, age.IdentityError) as error:
        raise BackupError(f"cannot read an age private key from {identity}: {error}") from None
    if not keys:
        raise BackupError(f"{identity} has no age private key, which starts with AGE-SECRET-KEY-")
    return keys


def _import_pyrage() -> Any:
    try:
        import pyrage
    except ImportError:
        raise BackupError(MISSING_LIBRARIES_MESSAGE) from None
    return pyrage
