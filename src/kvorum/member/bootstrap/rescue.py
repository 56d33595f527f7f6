"""Replaces a lost or damaged database with that of another member.

The log must be intact, because it has the votes and entries that this member has acknowledged. The
other member's database is like a snapshot from the leader: it has only committed entries, and the
log continues after it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory, sync_file
from kvorum.common.log import get_logger
from kvorum.common.net.urls import parse_url
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.backend import FILE_NAME, INDEX_NAME
from kvorum.member.backend.database import LOCK_SUFFIX
from kvorum.member.bootstrap.restart import open_newest
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.http_connection import HttpConnection, request_head
from kvorum.member.raft.codec import decode_snapshot
from kvorum.member.raft.types import NONE, HardState, Snapshot
from kvorum.member.server.booted import Directories
from kvorum.member.server.cluster.lending import PATH, SIZE
from kvorum.member.server.snapshots.goimport import made_usable
from kvorum.member.snap.errors import NoSnapshot
from kvorum.member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum.member.wal.errors import WALError
from kvorum.member.wal.log import open_log
from kvorum.member.wal.reading import START
from kvorum.member.wal.snapshot import SnapshotRecord

SET_ASIDE: Final = ".damaged"
"""The suffix of a database that was replaced."""
PATIENCE: Final = 10.0
"""Seconds without data after which another member is tried."""

lg = get_logger()


async def fetch_database(config: ServerConfig, places: Directories, http: HttpClient) -> bool:
    """Replace the database with that of another member or, if there is none, with one that the next
    start builds from the log. Return whether either was possible.

    Raises WALError if the log cannot be read.
    """
    snapshots = SnapshotFiles(places.snap)
    wal, log, start = open_newest(places.wal, snapshots, no_fsync=config.unsafe_no_fsync)
    received = places.snap / f"{TEMPORARY_PREFIX}-received-{FILE_NAME}"
    try:
        cluster = f"{pb.Metadata.FromString(log.metadata).ClusterID:x}"
        for url in others_of(config, snapshots):
            try:
                snapshot = await _download(http, url, cluster, received)
            except (OSError, ValueError) as error:
                lg.warn("cannot fetch the database", address=url, error=str(error) or repr(error))
                continue
            if snapshot.metadata.index < start.index:
                continue  # that member is further behind than this one's log begins
            usable = await asyncio.to_thread(
                made_usable, received, received.with_name(f"{TEMPORARY_PREFIX}-{FILE_NAME}")
            )
            # As for a snapshot from the leader: if this is interrupted, it is repeated.
            snapshots.save(snapshot)
            wal.write(wal.encode_snapshot(SnapshotRecord.of(snapshot.metadata)))
            term, vote, commit = log.hard_state
            _, index, newest = snapshot.metadata
            if newest > term:
                term, vote = newest, NONE
            state = HardState(term, vote, max(commit, index))
            wal.write(wal.encode(state, []))
            _replace(places.snap / FILE_NAME, usable)
            lg.warn("replaced the damaged database", copied_from=url, index=index)
            return True
    finally:
        wal.close()
        received.unlink(missing_ok=True)
    return _rebuild(places, config)


def _rebuild(places: Directories, config: ServerConfig) -> bool:
    """Set the database aside if the log still has all entries, so that the next start fills a new
    one. Return whether it has."""
    try:
        open_log(places.wal, START, unsafe_no_fsync=config.unsafe_no_fsync)[0].close()
    except WALError:
        return False
    _set_aside(places.snap / FILE_NAME)
    lg.warn("rebuilding the damaged database from the log")
    return True


def _replace(database: Path, usable: Path) -> None:
    _set_aside(database)
    usable.replace(database)
    usable.with_name(usable.name + LOCK_SUFFIX).unlink(missing_ok=True)
    fsync_directory(database.parent)


def _set_aside(database: Path) -> None:
    if database.exists():
        database.replace(database.with_name(FILE_NAME + SET_ASIDE))
    for name in (FILE_NAME + LOCK_SUFFIX, INDEX_NAME, INDEX_NAME + LOCK_SUFFIX):
        database.with_name(name).unlink(missing_ok=True)


def others_of(config: ServerConfig, snapshots: SnapshotFiles) -> Iterator[str]:
    """Yield the peer URLs of the other members, as far as they are known without the database."""
    own = {str(url) for url in config.initial_advertise_peer_urls}
    with suppress(NoSnapshot):
        # This is JSON inside of JSON, so the quotes are escaped.
        for urls in re.findall(rb'peerURLs\\":\[([^]]*)\]', snapshots.load_newest().data):
            yield from (url for url in re.findall(r'[^\\",]+', urls.decode()) if url not in own)
    yield from config.other_urls


async def _download(http: HttpClient, url: str, cluster: str, target: Path) -> Snapshot:
    """Receive a database, and return its snapshot. Raises OSError, ValueError."""
    where = parse_url(url)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(PATIENCE):
        connection = await http.dialer.connect(where, lambda: HttpConnection(loop))
    try:
        with target.open("wb") as file:
            reply = _Reply(file)
            connection.begin(reply, request_head("GET", where, PATH, [(CLUSTER_ID, cluster)], 0))
            while not reply.whole.done():
                size = reply.size
                await asyncio.wait((reply.whole,), timeout=PATIENCE)
                if not reply.whole.done() and reply.size == size:
                    raise TimeoutError("the member has stopped sending")
            reply.whole.result()
            file.flush()
            sync_file(file.fileno())
    finally:
        connection.abort()
    return decode_snapshot(bytes(reply.head_bytes[SIZE:]))


class _Reply:
    """Writes the response to a file, except for the snapshot at its start."""

    def __init__(self, file: IO[bytes]) -> None:
        self.whole: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.head_bytes = bytearray()
        self.size = 0
        self._file = file

    def head(self, status: int, headers: dict[str, str]) -> None:
        if status != 200:
            self.lost(ConnectionRefusedError(f"status {status}"))

    def data(self, piece: bytes) -> None:
        self.size += len(piece)
        head = self.head_bytes
        while piece:
            wanted = SIZE if len(head) < SIZE else SIZE + int.from_bytes(head[:SIZE], "big")
            missing = wanted - len(head)
            if missing <= 0:
                self._file.write(piece)
                return
            head += piece[:missing]
            piece = piece[missing:]

    def done(self) -> None:
        if not self.whole.done():
            self.whole.set_result(None)

    def lost(self, error: OSError) -> None:
        if not self.whole.done():
            self.whole.set_exception(error)
