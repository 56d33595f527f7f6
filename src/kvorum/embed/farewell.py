"""Leaves the reason why a member stops in its data directory, and sends it to the other members.

The process is about to exit, and its disk or network may hang. So all of this runs in threads that
are abandoned after `PATIENCE`. The member's event loop does not run meanwhile, which means that a
failed member serves nothing while it waits.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.config.paths import absolute
from kvorum.common.directories import sync_file
from kvorum.common.failures import brief
from kvorum.common.net.dialer import Dialer
from kvorum.member.api.security import Security
from kvorum.member.backend import BackendError, CorruptError, CorruptRecord, DamagedFile
from kvorum.member.ipc.lastwords import FILE, PATH, LastWords, Speaker, encode_file, read_file
from kvorum.member.membership import RaftCluster
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.errors import LOST_LOG, CannotListen, DamagedDatabase, StartError
from kvorum.member.wal.errors import WALError

PATIENCE: Final = 1.5
"""Seconds to wait for the disk and the other members."""
REFRESH: Final = 1.0
"""Seconds between two checks for changes in the list of members."""
NO_SPACE: Final = 1 << 20
"""A disk with fewer free bytes counts as full. A write that is cut short has no error number."""

_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
_FAILED: Final = (errno.EIO, errno.EROFS)


class Farewell:
    """The last words of the member with these settings. No method raises an exception if they
    cannot be stored or sent.

    The file is locked until the process exits. A second process that is started with the same
    directory by mistake therefore cannot speak for the member.
    """

    def __init__(self, config: ServerConfig) -> None:
        self._config = config
        self._path = Path(config.data_dir, FILE)
        self._file: int | None = None
        self._cluster: RaftCluster | None = None
        self._speaker, self._earlier = read_file(config.data_dir)

    def withdraw(self) -> None:
        """Withdraw the last words of the previous run. Call this before the member starts."""
        earlier = self._earlier
        if self._lock() and earlier is not None:
            _try_all(
                lambda: self._write(None), lambda: self._send(earlier._replace(withdrawn=True))
            )

    def reserve(self, cluster: RaftCluster) -> None:
        """Reserve disk space, and record whom to notify. Call this once the member has started."""
        self._cluster = cluster
        self._identify()
        if self._lock():
            with suppress(OSError):
                self._write(None)

    def refresh(self) -> None:
        """Update the file if members have joined, moved or left. Call this every `REFRESH`
        seconds, so that a start that fails after a kill knows whom to notify."""
        before = self._speaker
        self._identify()
        if self._speaker != before and self._file is not None:
            with suppress(OSError):
                self._write(None)

    def leave(self, error: BaseException) -> LastWords:
        """Store and send the reason why the member stops, and return it."""
        self._identify()
        cause, place = _classify(error, self._config)
        # The messages of unexpected exceptions can be long, or empty.
        known = isinstance(error, StartError | WALError | BackendError | OSError)
        text = (str(error) if known else brief(error)).encode(errors="replace").decode()
        member = self._speaker.member if self._speaker else 0
        words = LastWords(member, round(time.time() * 1000), cause, text, place)
        if self._file is not None or self._lock():
            _try_all(lambda: self._write(words, sync=True), lambda: self._send(words))
        return words

    def _identify(self) -> None:
        config, cluster = self._config, self._cluster
        if cluster is not None:
            self._speaker = Speaker(
                cluster.local,
                cluster.id,
                config.name,
                [str(url) for url in (*config.advertise_client_urls, *config.listen_client_urls)],
                [url for other in cluster.others() for url in other.peer_urls],
                absolute(config.wal_path),
            )

    def _lock(self) -> bool:
        """Open and lock the file. Return False if the member has no directory yet, or is running
        in another process."""
        # A member that joins again gets a new directory, so the open file may be the wrong one.
        if self._file is not None:
            os.close(self._file)
            self._file = None
        try:
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS or not self._path.exists():
                return False
            # The other members can still be notified.
            file = os.open(self._path, os.O_RDONLY)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(file)
            return False
        self._file = file
        return True

    def _write(self, words: LastWords | None, *, sync: bool = False) -> None:
        assert self._file is not None
        os.pwrite(self._file, encode_file(self._speaker, words), 0)
        if sync:
            sync_file(self._file)

    def _send(self, words: LastWords) -> None:
        if self._speaker is not None and self._speaker.peers:
            asyncio.run(_post(self._config, self._speaker, words))


def _try_all(*jobs: Callable[[], None]) -> None:
    """Run the jobs in parallel, for at most `PATIENCE` seconds."""

    def run(job: Callable[[], None]) -> None:
        with suppress(OSError, StartError):
            job()

    threads = [threading.Thread(target=run, args=(job,), daemon=True) for job in jobs]
    deadline = time.monotonic() + PATIENCE
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


async def _post(config: ServerConfig, speaker: Speaker, words: LastWords) -> None:
    """Send the words to all other members. etcd members respond with 404, which is ignored."""
    headers, body = {CLUSTER_ID: f"{speaker.cluster:x}"}, words.encode()
    with closing(Security(config)) as security:
        http = HttpClient(Dialer(security.dialing, source=config.local_address))
        posts = (
            http.request("POST", url, PATH, headers=headers, body=body, timeout=PATIENCE)
            for url in speaker.peers
        )
        await asyncio.gather(*posts, return_exceptions=True)
        await http.close()


def _classify(error: BaseException, config: ServerConfig) -> tuple[str, str]:
    """Return the cause of an error, and the directory or address that it concerns."""
    chain = list(_chain(error))
    numbers = {one.errno for one in chain if isinstance(one, OSError)}
    if isinstance(error, CannotListen):
        return "PORT_IN_USE" if errno.EADDRINUSE in numbers else "CANNOT_LISTEN", error.address
    in_log = isinstance(error, WALError) and config.wal_dir
    directory = absolute(config.wal_dir if in_log else config.data_dir)

    def has(wanted: tuple[int, ...]) -> bool:
        # LMDB's exceptions contain only the text of the error number.
        texts = (os.strerror(number) in str(one) for number in wanted for one in chain)
        return bool(numbers.intersection(wanted)) or any(texts)

    if has(_FULL):
        return "DISK_FULL", directory
    if isinstance(error, (DamagedDatabase, CorruptError, CorruptRecord, DamagedFile, *LOST_LOG)):
        return "DAMAGED", absolute(config.data_dir)
    with suppress(OSError):
        if isinstance(error, WALError | BackendError) and (
            shutil.disk_usage(directory).free < NO_SPACE
        ):
            return "DISK_FULL", directory
    return ("DISK_FAILED", directory) if has(_FAILED) else ("OTHER", "")


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__
