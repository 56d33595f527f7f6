"""Records the reason why a member stops in its data directory, and sends it to the other members.

The process is about to exit, and its disk or network may hang. So all of this runs in threads that
are abandoned after `REPORT_TIMEOUT_SECONDS`. The member's event loop does not run meanwhile, which
means that a failed member serves nothing while it waits.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvorum._common.disk_errors import DISK_FULL_ERRNOS
from kvorum._common.fsync import sync_file
from kvorum._common.request_error_log import format_truncated_error
from kvorum._common.supervision import keep_running, start_thread
from kvorum._hosting.assembly.format_check import describe_other_data_format
from kvorum._member.api.tls import TlsManager
from kvorum._member.backend import (
    BackendError,
    CorruptDatabaseError,
    CorruptIndexFileError,
    CorruptRecordError,
)
from kvorum._member.config import ServerConfig
from kvorum._member.config.absolute_paths import make_path_absolute
from kvorum._member.ipc.exit_report import (
    EXIT_REPORT_FILE,
    EXIT_REPORT_PATH,
    LastKnownMemberIdentity,
    MemberExitReport,
    encode_exit_report_file,
    read_exit_report_file,
)
from kvorum._member.membership import RaftCluster
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.errors import (
    LOG_LOSS_ERRORS,
    ListenError,
    StartError,
    UnusableDatabaseError,
)
from kvorum._member.wal.errors import WALError
from kvorum._wire.net.dialer import Dialer

REPORT_TIMEOUT_SECONDS: Final = 1.5
"""Seconds to wait for the disk and the other members."""
REFRESH_INTERVAL_SECONDS: Final = 1.0
"""Seconds between two checks for changes in the list of members."""
MIN_FREE_BYTES: Final = 1 << 20
"""A disk with fewer free bytes counts as full. A write that is cut short has no error number."""

_DISK_FAILED_ERRNOS: Final = (errno.EIO, errno.EROFS)


class MemberExitReporter:
    """Stores and sends a member's exit report. No method raises an exception if the report
    cannot be stored or sent.

    The file is locked until the process exits. A second process that is started with the same
    directory by mistake therefore cannot report on the member's behalf.
    """

    def __init__(self, config: ServerConfig) -> None:
        self._config = config
        self._path = Path(config.data_dir, EXIT_REPORT_FILE)
        self._fd: int | None = None
        self._cluster: RaftCluster | None = None
        self._identity, self._previous_report = read_exit_report_file(config.data_dir)

    def withdraw_previous_report(self) -> None:
        """Withdraw the exit report of the previous run. Call this before the member starts."""
        previous = self._previous_report
        if self._lock_report_file() and previous is not None:
            _run_parallel_with_timeout(
                lambda: self._write_report(None),
                lambda: self._send_report(previous._replace(withdrawn=True)),
            )

    def reserve_disk_space(self, cluster: RaftCluster) -> None:
        """Reserve disk space, and record whom to notify. Call this once the member has started."""
        self._cluster = cluster
        self._update_identity()
        if self._lock_report_file():
            with suppress(OSError):
                self._write_report(None)

    def refresh_peer_list(self) -> None:
        """Update the file if members have joined, moved or left. Call this every
        `REFRESH_INTERVAL_SECONDS` seconds, so that a start that fails after a kill knows whom to
        notify."""
        previous = self._identity
        self._update_identity()
        if self._identity != previous and self._fd is not None:
            with suppress(OSError):
                self._write_report(None)

    def report_exit(self, error: BaseException) -> MemberExitReport:
        """Store and send the reason why the member stops, and return it."""
        self._update_identity()
        cause, location = _classify_exit_error(error, self._config)
        # The messages of unexpected exceptions can be long, or empty.
        is_expected = isinstance(error, StartError | WALError | BackendError | OSError)
        text = (
            (str(error) if is_expected else format_truncated_error(error))
            .encode(errors="replace")
            .decode()
        )
        member = self._identity.member if self._identity else 0
        report = MemberExitReport(member, round(time.time() * 1000), cause, text, location)
        if self._fd is not None or self._lock_report_file():
            _run_parallel_with_timeout(
                lambda: self._write_report(report, sync=True), lambda: self._send_report(report)
            )
        return report

    def _update_identity(self) -> None:
        config, cluster = self._config, self._cluster
        if cluster is not None:
            self._identity = LastKnownMemberIdentity(
                cluster.local,
                cluster.id,
                config.name,
                [str(url) for url in (*config.advertise_client_urls, *config.listen_client_urls)],
                [url for other in cluster.remote_members() for url in other.peer_urls],
                make_path_absolute(config.wal_path),
            )

    def _lock_report_file(self) -> bool:
        """Open and lock the file. Return False if the member has no directory yet, is running in
        another process, or has the data of another release."""
        # A member that joins again gets a new directory, so the open file may be the wrong one.
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
        if describe_other_data_format(self._config.data_dir):
            return False
        try:
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS or not self._path.exists():
                return False
            # The other members can still be notified.
            fd = os.open(self._path, os.O_RDONLY)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            return False
        self._fd = fd
        return True

    def _write_report(self, report: MemberExitReport | None, *, sync: bool = False) -> None:
        assert self._fd is not None
        os.pwrite(self._fd, encode_exit_report_file(self._identity, report), 0)
        if sync:
            sync_file(self._fd)

    def _send_report(self, report: MemberExitReport) -> None:
        if self._identity is not None and self._identity.peers:
            asyncio.run(_post_report_to_peers(self._config, self._identity, report))


def _run_parallel_with_timeout(*jobs: Callable[[], None]) -> None:
    """Run the jobs in parallel, for at most `REPORT_TIMEOUT_SECONDS` seconds."""

    def run_ignoring_errors(job: Callable[[], None]) -> None:
        with suppress(OSError, StartError):
            job()

    threads = [
        start_thread("exit-report", run_ignoring_errors, job, on_failure=keep_running)
        for job in jobs
    ]
    deadline = time.monotonic() + REPORT_TIMEOUT_SECONDS
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


async def _post_report_to_peers(
    config: ServerConfig, identity: LastKnownMemberIdentity, report: MemberExitReport
) -> None:
    """Send the report to all other members. etcd members respond with 404, which is ignored."""
    headers, body = {CLUSTER_ID_HEADER: f"{identity.cluster:x}"}, report.encode()
    with closing(TlsManager(config)) as security:
        http = HttpClient(Dialer(security.dial_credentials, source=config.local_address))
        posts = (
            http.request(
                "POST",
                url,
                EXIT_REPORT_PATH,
                headers=headers,
                body=body,
                timeout=REPORT_TIMEOUT_SECONDS,
            )
            for url in identity.peers
        )
        await asyncio.gather(*posts, return_exceptions=True)
        await http.close()


def _classify_exit_error(error: BaseException, config: ServerConfig) -> tuple[str, str]:
    """Return the cause of an error, and the directory or address that it concerns."""
    chain = list(_iter_error_causes(error))
    errnos = {cause.errno for cause in chain if isinstance(cause, OSError)}
    if isinstance(error, ListenError):
        return "PORT_IN_USE" if errno.EADDRINUSE in errnos else "CANNOT_LISTEN", error.address
    is_in_wal_dir = isinstance(error, WALError) and config.wal_dir
    directory = make_path_absolute(config.wal_dir if is_in_wal_dir else config.data_dir)

    def has_errno(codes: tuple[int, ...]) -> bool:
        # LMDB's exceptions contain only the text of the error number.
        text_matches = (os.strerror(code) in str(cause) for code in codes for cause in chain)
        return bool(errnos.intersection(codes)) or any(text_matches)

    if has_errno(DISK_FULL_ERRNOS):
        return "DISK_FULL", directory
    if isinstance(
        error,
        (
            UnusableDatabaseError,
            CorruptDatabaseError,
            CorruptRecordError,
            CorruptIndexFileError,
            *LOG_LOSS_ERRORS,
        ),
    ):
        return "DAMAGED", make_path_absolute(config.data_dir)
    with suppress(OSError):
        if isinstance(error, WALError | BackendError) and (
            shutil.disk_usage(directory).free < MIN_FREE_BYTES
        ):
            return "DISK_FULL", directory
    return ("DISK_FAILED", directory) if has_errno(_DISK_FAILED_ERRNOS) else ("OTHER", "")


def _iter_error_causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__
