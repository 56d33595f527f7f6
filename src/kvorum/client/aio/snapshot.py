"""Saves a member's database to a file, as a backup."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from kvorum._common.fsync import durable_rename, sync_file
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Unavailable, to_client_error
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.rpc_methods import SNAPSHOT, STATUS

_HASH_BYTES: Final = hashlib.sha256().digest_size
"""The file ends with the SHA-256 hash of everything before it."""
_SYNC_BYTES: Final = 4 << 20
"""The file is synced after this many bytes. If it shares its disk with a member, one large sync
would hold up the member's log for seconds."""
_MAX_PREPARATION_SECONDS: Final = 6 * 3600.0
"""Seconds that a patient caller waits for the first chunk, which is far more than a slow disk needs
for the largest database."""


async def save_snapshot(
    transport: Transport,
    view: SessionWithOptions,
    path: str | os.PathLike[str],
    on_chunk: Callable[[pb.SnapshotResponse], object] | None = None,
    *,
    patient: bool = False,
) -> int:
    """Save a backup that `etcdutl snapshot restore` can restore, and return its revision. The file
    appears only once it is complete, verified and on disk. Only its owner can read it, because it
    contains the whole store. ``on_chunk`` is called for each chunk that is received.

    Kvorum reads its whole database before it sends the first chunk. With ``patient``, the view's
    timeout only limits the time to reach a member, and not this wait."""
    target = Path(path)
    await asyncio.to_thread(_check_target, target)
    # In the same directory, because a file cannot be renamed across file systems.
    temp_path = target.with_name(f"{target.name}.part")
    method, timeout = SNAPSHOT, view.timeout
    if patient:
        await transport.run(view.call(STATUS, pb.StatusRequest()))
        # If the member stops, fail at once instead of retrying for hours.
        method, timeout = SNAPSHOT._replace(retryable=False), _MAX_PREPARATION_SECONDS
    call, first_chunk, _, _ = await transport.run(
        view.session.open_stream(method, pb.SnapshotRequest(), timeout, half_close=True)
    )
    try:
        with open(temp_path, "wb", opener=_open_owner_only) as file:  # noqa: ASYNC230 - in threads
            await _receive_chunks(call, first_chunk, file, on_chunk)
        revision = await asyncio.to_thread(_read_revision, temp_path)
        await asyncio.to_thread(durable_rename, temp_path, target)
    except RpcError as error:
        raise to_client_error(error) from None
    finally:
        call.cancel()
        temp_path.unlink(missing_ok=True)
    return revision


def _check_target(path: Path) -> None:
    """Raise FileExistsError for devices and directories, because a backup may only replace
    files."""
    if path.exists() and not path.is_file():
        raise FileExistsError(errno.EEXIST, "Exists and is not a regular file", str(path))


def _open_owner_only(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


async def _receive_chunks(
    call: StreamCall,
    chunk: pb.SnapshotResponse,
    file: IO[bytes],
    on_chunk: Callable[[pb.SnapshotResponse], object] | None,
) -> None:
    """Write the stream to the file. Raises Unavailable if it was corrupted in transit."""
    digest, pending = hashlib.sha256(), bytearray()

    def write(data: bytearray) -> None:
        digest.update(data)
        file.write(data)
        file.flush()
        sync_file(file.fileno())

    while True:
        if on_chunk is not None:
            on_chunk(chunk)
        pending += chunk.blob
        raw = await call.recv()
        if raw is None or len(pending) >= _SYNC_BYTES:
            data, pending = pending[:-_HASH_BYTES], pending[-_HASH_BYTES:]
            await asyncio.to_thread(write, data)
        if raw is None:
            break
        chunk = pb.SnapshotResponse.FromString(raw)
    if chunk.remaining_bytes:
        raise Unavailable(f"the backup is incomplete: {chunk.remaining_bytes} bytes are missing")
    if pending != digest.digest():
        raise Unavailable("the backup was damaged in transit: its hash does not match")
    await asyncio.to_thread(write, pending)


def _read_revision(path: Path) -> int:
    # In this bucket, each key starts with its revision, so the last key has the newest one.
    with BoltFile(path) as database:
        last_key = database.last_key(b"key") if b"key" in database.buckets() else b""
    return int.from_bytes(last_key[:8], "big")
