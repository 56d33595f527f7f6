"""Background tasks in a member's process, no matter how it was started. They renew its certificate,
approve join requests, and delete expired tokens."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NoReturn

from kvorum._common.log import get_logger
from kvorum._common.member_env_file import DirectoryMode
from kvorum._common.reserved_names import JOIN_KEY_PREFIX
from kvorum._common.supervision import start_thread_with_restarts
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_approval import (
    JoinRequestIds,
    handle_new_join_requests,
    remove_expired_tokens,
)
from kvorum._hosting.provisioning.member_certificate import (
    renew_certificate_if_due,
    write_member_certificate,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config import ServerConfig
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from kvorum._member.membership import RaftCluster
    from kvorum.client import Client

_MAINTENANCE_INTERVAL_SECONDS: Final = 600.0
"""The interval between calls to `run_maintenance`."""
_WATCH_RETRY_SECONDS: Final = 1.0
"""How long to wait before restarting the watch for join requests."""
_JOIN_CHECK_INTERVAL_SECONDS: Final = 0.25
"""The minimum interval between checks for join requests. Anyone with write access to all keys can
trigger these checks, and must not be able to slow down the member."""
_MEMBER_POLL_SECONDS: Final = 0.5
"""The polling interval for membership changes."""
_RETRY_SECONDS: Final = 10.0

lg = get_logger()


def start_maintenance_threads(member_dir: MemberDir, config: ServerConfig) -> None:
    """Start the threads that maintain the member until the process exits. First issue a new
    certificate, because the old one may have expired or be for other addresses."""
    with _log_renewal_errors(member_dir):
        write_member_certificate(member_dir, config)
    start_thread_with_restarts("up", _run_maintenance_loop, member_dir, config)
    if member_dir.mode is DirectoryMode.UP:
        start_thread_with_restarts("up", _run_join_approval_loop, member_dir, config)


def _run_maintenance_loop(member_dir: MemberDir, config: ServerConfig) -> None:
    while True:
        time.sleep(_MAINTENANCE_INTERVAL_SECONDS)
        run_maintenance(member_dir, config, datetime.now(UTC))


def _run_join_approval_loop(member_dir: MemberDir, config: ServerConfig) -> None:
    """Approve join requests until the process exits."""
    last_error = ""
    while True:
        try:
            serve_join_requests(member_dir, config)
        except (Unavailable, OutcomeUnknown):
            pass  # the member is starting, is a learner, or has no majority
        except Error as error:
            if str(error) != last_error:
                last_error = str(error)
                lg.warn("cannot let machines join", error=error)
            time.sleep(_RETRY_SECONDS)
        time.sleep(_WATCH_RETRY_SECONDS)


def serve_join_requests(member_dir: MemberDir, config: ServerConfig) -> None:
    """Delete expired tokens, then respond to each join request. Raises client errors."""
    access = member_dir.load_access()
    if access is None:
        return
    with access._replace(endpoints=get_local_client_url(config)).create_client() as client:
        remove_expired_tokens(client)
        watch_join_requests(member_dir, client)


def watch_join_requests(member_dir: MemberDir, client: Client) -> NoReturn:
    """Check for new join requests whenever a key below `JOIN_KEY_PREFIX` changes.

    The changes themselves are not read. Anyone who can write all keys can make them faster than a
    member could read them, and real requests would have to wait in the backlog.
    """
    handled: JoinRequestIds = frozenset()
    while True:
        with client.watch(prefix=JOIN_KEY_PREFIX) as changes:
            checked_at = time.monotonic()
            handled = handle_new_join_requests(member_dir, client, handled)
            next(changes)
        time.sleep(max(0.0, checked_at + _JOIN_CHECK_INTERVAL_SECONDS - time.monotonic()))


def run_maintenance(member_dir: MemberDir, config: ServerConfig, now: datetime) -> None:
    """Renew the certificate if it is due, and delete old tokens. Failures are logged and retried on
    the next call."""
    with _log_renewal_errors(member_dir):
        renew_certificate_if_due(member_dir, config, now)
    access = member_dir.load_access()
    if access is not None and member_dir.mode is DirectoryMode.UP:
        try:
            with access.create_client() as client:
                remove_expired_tokens(client)
        except Error as error:
            lg.warn("cannot delete old join tokens", error=error)


@contextmanager
def _log_renewal_errors(member_dir: MemberDir) -> Iterator[None]:
    """Log certificate renewal errors. The member keeps using its old certificate until it
    expires."""
    try:
        yield
    except (OSError, ValueError, SetupError) as error:
        lg.error("cannot renew the member's certificate", path=member_dir.cert_file, error=error)


async def sync_member_urls_to_env_file(
    member_dir: MemberDir, cluster: RaftCluster, local_id: int
) -> NoReturn:
    """Keep the other members' URLs in ``kvorumctl.env`` up to date, so that ``doctor`` finds them
    when this member is down. Run this on the member's event loop."""
    saved_urls = ""
    while True:
        urls = join_url_lists(
            member.client_urls for member in cluster.sorted_members() if member.id != local_id
        )
        if urls != saved_urls:
            saved_urls = urls
            try:
                await run_in_thread_to_completion(member_dir.update_access, members=urls)
            except OSError as error:
                lg.warn(
                    "cannot update the list of members", path=member_dir.access_file, error=error
                )
        await asyncio.sleep(_MEMBER_POLL_SECONDS)


def join_url_lists(url_lists: Iterable[Iterable[str]]) -> str:
    return ",".join(sorted(url for urls in url_lists for url in urls))


def get_local_client_url(config: ServerConfig) -> str:
    """Return the URL at which this member serves clients on the same machine."""
    return str((config.listen_admin_urls or config.listen_client_urls)[0].local_url)
