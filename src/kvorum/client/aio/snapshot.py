"""Saves a member's database to a file, as a backup."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Unavailable, explained
from kvorum.client.methods import SNAPSHOT
from kvorum.client.plans.keys import View
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.directories import durable_rename
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.core.status import RpcError
from kvorum.common.pb import etcdserverpb as pb

_HASH: Final = hashlib.sha256().digest_size
"""The file ends with the SHA-256 hash of everything before it."""


async def save(
    transport: Transport,
    view: View,
    path: str | os.PathLike[str],
    on_part: Callable[[pb.SnapshotResponse], object] | None = None,
) -> int:
    """Save a backup that `etcdutl snapshot restore` can restore, and return its revision. The file
    appears only once it is complete, verified and on disk. Only its owner can read it, because it
    contains the whole store. ``on_part`` is called for each part that is received."""
    target = Path(path)
    await asyncio.to_thread(_check_target, target)
    # In the same directory, because a file cannot be renamed across file systems.
    unfinished = target.with_name(f"{target.name}.part")
    call, first = await transport.run(
        view.session.open(SNAPSHOT, pb.SnapshotRequest(), view.timeout, ends=True)
    )
    try:
        with open(unfinished, "wb", opener=_private) as file:  # noqa: ASYNC230 - in threads
            await _receive(call, first, file, on_part)
        revision = await asyncio.to_thread(_check, unfinished)
        await asyncio.to_thread(durable_rename, unfinished, target)
    except RpcError as error:
        raise explained(error) from None
    finally:
        call.cancel()
        unfinished.unlink(missing_ok=True)
    return revision


def _check_target(path: Path) -> None:
    """Raise FileExistsError for devices and directories, because a backup may only replace
    files."""
    if path.exists() and not path.is_file():
        raise FileExistsError(errno.EEXIST, "Exists and is not a regular file", str(path))


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


async def _receive(
    call: StreamCall,
    part: pb.SnapshotResponse,
    file: IO[bytes],
    on_part: Callable[[pb.SnapshotResponse], object] | None,
) -> None:
    while True:
        if on_part is not None:
            on_part(part)
        await asyncio.to_thread(file.write, part.blob)
        raw = await call.recv()
        if raw is None:
            break
        part = pb.SnapshotResponse.FromString(raw)
    if part.remaining_bytes:
        raise Unavailable(f"the backup is incomplete: {part.remaining_bytes} bytes are missing")
    await asyncio.to_thread(file.flush)


def _check(path: Path) -> int:
    """Return the revision of a backup. Raises Unavailable if it was damaged in transit."""
    left = path.stat().st_size - _HASH
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while left > 0 and (data := file.read(min(left, 1 << 20))):
            digest.update(data)
            left -= len(data)
        if left or file.read() != digest.digest():
            raise Unavailable("the backup was damaged in transit: its hash does not match")
    # In this bucket, each key starts with its revision, so the last key has the newest one.
    with BoltFile(path) as database:
        last = database.last_key(b"key") if b"key" in database.buckets() else b""
    return int.from_bytes(last[:8], "big")
