"""Background tasks in a member's process. A new member is promoted to a voter, and then prints a
token for the next machine. While a member runs, no matter how it was started, these tasks renew its
certificate, approve join requests, and delete expired tokens."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NoReturn

from kvorum.cli.up.errors import SetupError
from kvorum.cli.up.join_approval import (
    JOIN_KEY_PREFIX,
    JoinRequestIds,
    handle_new_join_requests,
    issue_join_token,
    remove_expired_tokens,
)
from kvorum.cli.up.member_certificate import (
    load_member_config,
    renew_certificate_if_due,
    write_member_certificate,
)
from kvorum.cli.up.member_dir import AdminConnectionSettings, MemberDir
from kvorum.cli.up.member_replacement import (
    RETRY_INTERVAL_SECONDS,
    LinePrinter,
    is_member_running,
    promote_learner,
    remove_replaced_members,
)
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.client.results import Member
from kvorum.common.log import get_logger
from kvorum.common.thread_pool import run_in_thread_to_completion
from kvorum.config import ServerConfig

if TYPE_CHECKING:
    from kvorum.client import Client
    from kvorum.member.membership import RaftCluster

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
_PROBE_TIMEOUT_SECONDS: Final = 2.0
"""How long to wait for other members to respond to a liveness probe."""
_WAIT_NOTICE_SECONDS: Final = 10.0
"""How long to wait before printing the reason for the delay."""

lg = get_logger()


def finish_setup_with_retries(
    member_dir: MemberDir, print_line: LinePrinter, *, print_token: bool, is_new: bool
) -> None:
    """Return once the member can vote. Errors are printed and retried, so run this in a separate
    thread. With ``print_token``, also print a join token if another member is likely to join."""
    last_error = ""
    while True:
        try:
            return finish_member_setup(
                member_dir, print_line, print_token=print_token, is_new=is_new
            )
        except (Error, OSError, SetupError) as error:
            if str(error) != last_error:
                last_error = str(error)
                print_line(
                    f"The member is running, but its setup is incomplete. Retrying after: {error}"
                )
        time.sleep(_RETRY_SECONDS)


def start_maintenance_threads(member_dir: MemberDir, config: ServerConfig) -> None:
    """Start the threads that maintain the member until the process exits. First issue a new
    certificate, because the old one may have expired or be for other addresses."""
    with _log_renewal_errors(member_dir):
        write_member_certificate(member_dir, config)
    for target in (_run_maintenance_loop, _run_join_approval_loop):
        threading.Thread(target=target, args=(member_dir, config), name="up", daemon=True).start()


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
    with access._replace(endpoints=_get_local_client_url(config)).create_client() as client:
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
    if access is not None:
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


def finish_member_setup(
    member_dir: MemberDir, print_line: LinePrinter, *, print_token: bool, is_new: bool
) -> None:
    """Return once the member can vote and serves clients. Raises SetupError and client errors."""
    config = load_member_config(member_dir.config_file)
    access = member_dir.load_access()
    if access is None:
        raise SetupError(f"Cannot read the cluster's credentials from {member_dir.access_file}")
    with access.create_client() as client:
        local_member = _wait_until_published(client, config, print_line)
        if local_member.learner:
            print_line(
                f"{local_member.name} joined as a learner. It can vote once it has copied all data."
            )
            promote_learner(client, local_member.id)
            print_line(f"{local_member.name} has copied all data and can now vote.")
        remove_replaced_members(client, local_member.id, print_line)
        other_urls = _join_urls(
            member.client_urls
            for member in client.cluster.members()
            if member.id != local_member.id
        )
    local_access = access._replace(endpoints=_get_local_client_url(config))
    member_dir.update_access(endpoints=local_access.endpoints, members=other_urls)
    with local_access.create_client() as client:
        # Query the local member, which rejects requests until it learns of its promotion.
        _wait_until_published(client, config, print_line)
        voters = [member for member in client.cluster.members() if not member.learner]
        down = _find_unresponsive_members(
            access, [member for member in voters if member.id != local_member.id]
        )
        ready = f"{local_member.name} is ready at {config.advertise_client_urls[0]}."
        print_line(f"{ready} {describe_fault_tolerance(len(voters), down)}")
        if print_token and expects_more_members(len(voters), is_new=is_new):
            token = issue_join_token(member_dir, client)
            print_line(f"To add a machine, run this on it within an hour: kvorum up --join {token}")


def expects_more_members(voters: int, *, is_new: bool) -> bool:
    """Whether another machine is likely to join next. After a restart in a complete cluster,
    printing a token would suggest that the setup is unfinished."""
    return is_new or voters < 3


def _find_unresponsive_members(access: AdminConnectionSettings, members: list[Member]) -> list[str]:
    """Probe the members concurrently, and return the names of those that do not respond."""
    with ThreadPoolExecutor() as pool:
        running = list(
            pool.map(
                lambda member: is_member_running(
                    member, access.create_anonymous_client, _PROBE_TIMEOUT_SECONDS
                ),
                members,
            )
        )
    return [
        member.name or f"{member.id:x}"
        for member, is_up in zip(members, running, strict=True)
        if not is_up
    ]


async def sync_member_urls_to_env_file(
    member_dir: MemberDir, cluster: RaftCluster, local_id: int
) -> NoReturn:
    """Keep the other members' URLs in ``kvorumctl.env`` up to date, so that ``doctor`` finds them
    when this member is down. Run this on the member's event loop."""
    saved_urls = ""
    while True:
        urls = _join_urls(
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


def _join_urls(url_lists: Iterable[Iterable[str]]) -> str:
    return ",".join(sorted(url for urls in url_lists for url in urls))


def _get_local_client_url(config: ServerConfig) -> str:
    """Return the URL at which this member serves clients on the same machine."""
    return str(config.listen_client_urls[0].local_url)


def _wait_until_published(client: Client, config: ServerConfig, print_line: LinePrinter) -> Member:
    """Wait until the cluster lists this member as started, with its current URLs. Return the
    member."""
    peer_urls = list(map(str, config.initial_advertise_peer_urls))
    published = (config.name, sorted(map(str, config.advertise_client_urls)))
    started_at = time.monotonic()
    notified = False
    while True:
        try:
            for member in client.cluster.members():
                if peer_urls[0] in member.peer_urls and member.name:
                    return member
                # A member publishes its client URLs at each start, but not its peer URLs.
                if (member.name, sorted(member.client_urls)) == published:
                    client.cluster.update_member(member.id, *peer_urls)
                    print_line(f"The other members now reach {member.name} at {peer_urls[0]}.")
        except (Unavailable, OutcomeUnknown):
            pass  # it will serve in a moment, or once a majority is running
        if not notified and time.monotonic() - started_at > _WAIT_NOTICE_SECONDS:
            print_line("Waiting for other members. More than half of all members must be running.")
            notified = True
        time.sleep(RETRY_INTERVAL_SECONDS)


def describe_fault_tolerance(voters: int, down: Sequence[str] = ()) -> str:
    """Describe how many failures a cluster with this number of voters survives. ``down`` names the
    voters that are not responding."""
    if down:
        tolerated = (voters - 1) // 2 - len(down)
        tolerance = (
            f"survives the loss of {tolerated} more"
            if tolerated > 0
            else "cannot survive another failure"
        )
        return (
            f"{voters} members vote, but {' and '.join(down)} {'is' if len(down) == 1 else 'are'}"
            f" not responding, so the cluster {tolerance}. For advice, run: kvorumctl doctor"
        )
    if voters == 1:
        return "It is the only member. Add two more so that the cluster survives a failure."
    if voters == 2:
        return "2 members vote. Add one more so that the cluster survives a failure."
    return (
        f"{voters} members vote, so the cluster survives the loss of any {(voters - 1) // 2} of"
        " them."
    )
