"""Background tasks in a member's process. A new member is promoted to a voter, and then prints a
token for the next machine. While a member runs, no matter how it was started, these tasks renew its
certificate, admit machines with a token, and delete old tokens."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NoReturn

from kvorum.client.data import Member
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.commands.up.certificates import certify, config_of, renew_if_due
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import ClusterAccess, Home
from kvorum.commands.up.invitations import KEYS, Requests, admit_new, invite, remove_old
from kvorum.commands.up.replacing import PAUSE, Say, promote, remove_replaced, runs
from kvorum.common.config import ServerConfig
from kvorum.common.log import get_logger

if TYPE_CHECKING:
    from kvorum.client import Client
    from kvorum.member.membership import RaftCluster

_LOOK_SECONDS: Final = 600.0
"""The interval between two calls of `look_after`."""
_ADMIT_SECONDS: Final = 1.0
"""How long a member waits before it tries again to watch for new machines."""
_CHECK_SECONDS: Final = 0.25
"""The minimum interval between two checks for requests to join. Anyone who can write all keys can
trigger these checks, and must not slow down the member."""
_LIST_SECONDS: Final = 0.5
"""The interval between two checks whether the members have changed."""
_RETRY_SECONDS: Final = 10.0
_RESPONSE_SECONDS: Final = 2.0
"""How long the other members get to show that they are running."""
_PATIENCE: Final = 10.0
"""Seconds of waiting after which a message explains the reason."""

lg = get_logger()


def attend(home: Home, say: Say, *, invites: bool, is_new: bool) -> None:
    """Return once the member can vote. Errors are shown and retried, so run this in a separate
    thread. With ``invites``, also print a token for the next member if one is likely to follow."""
    told = ""
    while True:
        try:
            return welcome(home, say, invites=invites, is_new=is_new)
        except (Error, OSError, Trouble) as error:
            if str(error) != told:
                told = str(error)
                say(f"The member is running, but its setup is incomplete. Retrying after: {error}")
        time.sleep(_RETRY_SECONDS)


def keep(home: Home, config: ServerConfig) -> None:
    """Look after a member with these settings until the process exits. Before this returns, it
    issues a new certificate, because the old one may have expired or be for other addresses."""
    with _told(home):
        certify(home, config)
    for do in (_keep, _admit):
        threading.Thread(target=do, args=(home, config), name="up", daemon=True).start()


def _keep(home: Home, config: ServerConfig) -> None:
    while True:
        time.sleep(_LOOK_SECONDS)
        look_after(home, config, datetime.now(UTC))


def _admit(home: Home, config: ServerConfig) -> None:
    """Admit machines with a token until the process exits."""
    told = ""
    while True:
        try:
            admit_all(home, config)
        except (Unavailable, OutcomeUnknown):
            pass  # the member is starting, is a learner, or has no majority
        except Error as error:
            if str(error) != told:
                told = str(error)
                lg.warn("cannot let machines join", error=error)
            time.sleep(_RETRY_SECONDS)
        time.sleep(_ADMIT_SECONDS)


def admit_all(home: Home, config: ServerConfig) -> None:
    """Delete old tokens, then respond to each machine that asks to join. The tokens are deleted
    first because those of earlier versions must not survive an upgrade. Raises the client's
    errors."""
    access = home.access()
    if access is None:
        return
    with access._replace(endpoints=_own_url(config)).client() as client:
        remove_old(client)
        admit_as_they_ask(home, client)


def admit_as_they_ask(home: Home, client: Client) -> NoReturn:
    """Check for new requests to join whenever a key below `KEYS` changes.

    The changes themselves are not read. Anyone who can write all keys can make them faster than a
    member could read them, and real requests would have to wait in the backlog.
    """
    handled: Requests = frozenset()
    while True:
        with client.watch(prefix=KEYS) as changes:
            checked = time.monotonic()
            handled = admit_new(home, client, handled)
            next(changes)
        time.sleep(max(0.0, checked + _CHECK_SECONDS - time.monotonic()))


def look_after(home: Home, config: ServerConfig, now: datetime) -> None:
    """Renew the certificate if it is due, and delete old tokens. Failures are logged and retried on
    the next call."""
    with _told(home):
        renew_if_due(home, config, now)
    access = home.access()
    if access is not None:
        try:
            with access.client() as client:
                remove_old(client)
        except Error as error:
            lg.warn("cannot delete old join tokens", error=error)


@contextmanager
def _told(home: Home) -> Iterator[None]:
    """Log errors of a renewal. The member keeps using its old certificate until that expires."""
    try:
        yield
    except (OSError, ValueError, Trouble) as error:
        lg.error("cannot renew the member's certificate", path=home.certificate, error=error)


def welcome(home: Home, say: Say, *, invites: bool, is_new: bool) -> None:
    """Return once the member can vote and serves clients. Raises Trouble, and the client's
    errors."""
    config = config_of(home.config)
    access = home.access()
    if access is None:
        raise Trouble(f"Cannot read the cluster's credentials from {home.access_file}")
    with access.client() as client:
        own = _started(client, config, say)
        if own.learner:
            say(f"{own.name} joined as a learner. It can vote once it has copied all data.")
            promote(client, own.id)
            say(f"{own.name} has copied all data and can now vote.")
        remove_replaced(client, own.id, say)
        others = _urls(one.client_urls for one in client.cluster.members() if one.id != own.id)
    own_access = access._replace(endpoints=_own_url(config))
    home.update_access(endpoints=own_access.endpoints, members=others)
    with own_access.client() as client:
        # This asks the member itself, which refuses until it knows that it can vote.
        _started(client, config, say)
        voters = [member for member in client.cluster.members() if not member.learner]
        down = _not_responding(access, [member for member in voters if member.id != own.id])
        ready = f"{own.name} is ready at {config.advertise_client_urls[0]}."
        say(f"{ready} {outlook(len(voters), down)}")
        if invites and may_grow(len(voters), is_new=is_new):
            token = invite(home, client)
            say(f"To add a machine, run this on it within an hour: kvorum up --join {token}")


def may_grow(voters: int, *, is_new: bool) -> bool:
    """Whether another machine is likely to join next. After a restart in a complete cluster, a
    token would look like a step that is still to be done."""
    return is_new or voters < 3


def _not_responding(access: ClusterAccess, members: list[Member]) -> list[str]:
    """Ask members at the same time, and return the names of those that do not respond."""
    with ThreadPoolExecutor() as threads:
        running = list(
            threads.map(lambda one: runs(one, access.stranger, _RESPONSE_SECONDS), members)
        )
    return [one.name or f"{one.id:x}" for one, up in zip(members, running, strict=True) if not up]


async def list_members(home: Home, cluster: RaftCluster, own: int) -> NoReturn:
    """Keep the other members' URLs in ``kvorumctl.env`` up to date, so that ``doctor`` finds them
    when this member is down. Run this on the member's event loop."""
    listed = ""
    while True:
        urls = _urls(one.client_urls for one in cluster.sorted() if one.id != own)
        if urls != listed:
            listed = urls
            try:
                await asyncio.to_thread(home.update_access, members=urls)
            except OSError as error:
                lg.warn("cannot update the list of members", path=home.access_file, error=error)
        await asyncio.sleep(_LIST_SECONDS)


def _urls(members: Iterable[Iterable[str]]) -> str:
    return ",".join(sorted(url for urls in members for url in urls))


def _own_url(config: ServerConfig) -> str:
    """Return the URL at which this member serves clients on the same machine."""
    return str(config.listen_client_urls[0].for_neighbours)


def _started(client: Client, config: ServerConfig, say: Say) -> Member:
    """Return this member once the cluster knows that it has started, and where it is."""
    peer_urls = list(map(str, config.initial_advertise_peer_urls))
    published = (config.name, sorted(map(str, config.advertise_client_urls)))
    began = time.monotonic()
    told = False
    while True:
        try:
            for member in client.cluster.members():
                if peer_urls[0] in member.peer_urls and member.name:
                    return member
                # A member publishes its client URLs at each start, but not its peer URLs.
                if (member.name, sorted(member.client_urls)) == published:
                    client.cluster.update_member(member.id, *peer_urls)
                    say(f"The other members now reach {member.name} at {peer_urls[0]}.")
        except (Unavailable, OutcomeUnknown):
            pass  # it will serve in a moment, or once a majority is running
        if not told and time.monotonic() - began > _PATIENCE:
            say("Waiting for other members. More than half of all members must be running.")
            told = True
        time.sleep(PAUSE)


def outlook(voters: int, down: Sequence[str] = ()) -> str:
    """Say how many failures a cluster with this number of voters survives. ``down`` names the
    voters that are not responding."""
    if down:
        spare = (voters - 1) // 2 - len(down)
        more = (
            f"survives the loss of {spare} more" if spare > 0 else "cannot survive another failure"
        )
        return (
            f"{voters} members vote, but {' and '.join(down)} {'is' if len(down) == 1 else 'are'}"
            f" not responding, so the cluster {more}. For advice, run: kvorumctl doctor"
        )
    if voters == 1:
        return "It is the only member. Add two more so that the cluster survives a failure."
    if voters == 2:
        return "2 members vote. Add one more so that the cluster survives a failure."
    return (
        f"{voters} members vote, so the cluster survives the loss of any {(voters - 1) // 2} of"
        " them."
    )
