"""Gives the objects of an archive the names that an earlier release would have given them."""

from __future__ import annotations

import hashlib
import json
import random
import zlib
from base64 import urlsafe_b64encode
from pathlib import Path

from kvorum._operations.backup.object_names import parse_object_name
from kvorum._operations.backup.signing import SigningKey, encode_digest


def _add_signature(key: SigningKey, stem: str, extension: str = "") -> str:
    signature = key._key.sign(f"kvorum backup {stem}{extension}".encode())
    return f"{stem}-{urlsafe_b64encode(signature).decode().rstrip('=')}{extension}"


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)


def downgrade(archive: Path, version: int, key: SigningKey, rng: random.Random) -> None:
    """From version 2 on, the objects are signed with ``key``, which endorses itself."""
    for path in sorted(archive.glob("*/*/*/*")):
        name, data = str(path.relative_to(archive)), path.read_bytes()
        if (backup := parse_object_name(name)) is None:
            continue
        stem = name[: name.rindex(f"Z-{backup.sequence}-") + 1]
        if version < 3:
            stem += f"-{rng.getrandbits(32):08x}"
        else:
            stem += f"-{backup.sequence}-{len(data)}-{rng.getrandbits(16):04x}"
        stem, extension = f"{stem}-{zlib.crc32(data):08x}", name[name.index(".") :]
        if version == 1:
            path.rename(archive / f"{stem}{extension}")
            continue
        stem += f"-{backup.digest}-{key.public_key[: 16 if version == 2 else 8]}"
        path.rename(archive / _add_signature(key, stem, extension))
        endorsement = f"{backup.cluster:016x}/keys/{key.public_key}-{key.public_key}"
        _write(archive / _add_signature(key, endorsement), b"{}")


def add_record(archive: Path, cluster: int, key: SigningKey, **fields: object) -> None:
    data = json.dumps({"ancestors": [], "choices": []} | fields).encode()
    stem = f"{cluster:016x}/lineage/{key.public_key}-{encode_digest(hashlib.sha256(data))}"
    _write(archive / _add_signature(key, stem), data)
