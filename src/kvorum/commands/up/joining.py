"""Lets a machine join a cluster. Its member starts as a learner, which cannot vote.

Each step leaves a trace: a file on this machine, or an entry in the cluster's list of members. So
if the command is interrupted and run again, it continues with the next step.
"""

from __future__ import annotations

import os
import socket
import ssl
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.client.data import Member
from kvorum.client.errors import Error
from kvorum.commands.up import backups, invitations
from kvorum.commands.up.authority import hash_of
from kvorum.commands.up.certificates import authority_of
from kvorum.commands.up.decide import choose_name, listed
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import ClusterAccess, Home, read, write
from kvorum.commands.up.replacing import (
    PATIENCE,
    PAUSE,
    Connect,
    Say,
    find,
    intend,
    is_passing,
    remove,
    runs,
)
from kvorum.commands.up.sealing import new_private_key
from kvorum.commands.up.tokens import Token
from kvorum.common import errors
from kvorum.common.net.tls.context import verify_as_go

if TYPE_CHECKING:
    from kvorum.client import Client

_CONNECT_SECONDS: Final = 5.0
_STEADY_SECONDS: Final = 8.0
"""After a change of its members, a healthy cluster refuses to grow for less than this time."""


class InvitingServer(NamedTuple):
    """The server that a token names, once its identity was checked."""

    authority: str
    """The CA certificate that identifies the cluster; empty without TLS."""
    here: str
    """This machine's address, as the server sees it."""


def meet(token: Token) -> InvitingServer:
    """Connect to the token's server, and check its identity without sending it any secret. Raises
    Trouble."""
    host, _, port = token.address.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), _CONNECT_SECONDS) as line:
            here = str(line.getsockname()[0])
            return InvitingServer(_authority(line, token) if token.has_tls else "", here)
    except ssl.SSLError as error:
        raise _stranger(token, f"the TLS handshake failed ({error.reason})") from None
    except (OSError, ValueError) as error:
        why = str(getattr(error, "strerror", None) or error or "no response").lower()
        raise Trouble(
            f"Cannot connect to {token.address}: {why}. Check that the member is running and that"
            " no firewall blocks the connection. To join through another member, run `kvorumctl"
            " member token` on its machine and use that token."
        ) from None


def _authority(line: socket.socket, token: Token) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the CA is not known yet
    with context.wrap_socket(line) as secure:
        # Python has a public method for this only since 3.13.
        chain = secure._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
    for certificate in chain or ():
        text = str(certificate.public_bytes())
        # Any server can send this certificate, because it is public. `fetch_papers` detects an
        # impostor before sending it a secret, because the CA has not signed its certificate.
        if hash_of(text) == token.authority:
            return text
    raise _stranger(token, "its certificate is from a different CA")


def _stranger(token: Token, why: str) -> Trouble:
    return Trouble(
        f"The server at {token.address} does not belong to the cluster that issued this token:"
        f" {why}. No credentials were sent. Check the address. If it is correct, either the cluster"
        " was recreated and you need a new token, or someone is intercepting the connection."
    )


def fetch_papers(
    home: Home, token: Token, server: InvitingServer, who: str, *, say: Say
) -> ClusterAccess:
    """Get the cluster's secrets, unless this machine has them already, and use up the token in
    either case. Raises Trouble, and the client's errors."""
    from kvorum.client import Client

    access = home.access()
    if access is not None:
        check_same_cluster(home, token)
    else:
        # Write the key to disk before using the token. After an interruption, the token admits only
        # the machine that has this key.
        private_key = read(home.join_key) or new_private_key()
        write(home.join_key, private_key)
        tls = _trusting(server.authority) if token.has_tls else None
        with Client(token.url, user=token.user, password=token.password, tls=tls) as client:
            papers = invitations.ask(client, token, private_key, who, say=say)
        access = _keep(home, token, papers)
    access = access._replace(endpoints=token.url)  # it may name an earlier member on this machine
    with access.client() as client:
        invitations.withdraw(client, token.user)
    with suppress(FileNotFoundError):
        os.unlink(home.join_key)
    return access


def _keep(home: Home, token: Token, papers: invitations.Papers) -> ClusterAccess:
    if papers.authority.certificate:
        write(home.authority, papers.authority.certificate)
        write(home.authority_key, papers.authority.key)
    if papers.backups:
        backups.receive(home, backups.Setup(*papers.backups))
    cacert = home.authority if token.has_tls else ""
    access = ClusterAccess(token.url, papers.user, papers.password, cacert)
    # This comes after the CA: if this file exists, the next attempt assumes that all are complete.
    write(home.access_file, access.text())
    return access


def _trusting(authority: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verify_as_go(context)
    context.load_verify_locations(cadata=authority)
    return context


def check_same_cluster(home: Home, token: Token) -> None:
    """Raise Trouble if the files on this machine belong to another cluster."""
    authority = authority_of(home).first_certificate
    if token.has_tls != bool(authority) or (authority and hash_of(authority) != token.authority):
        raise Trouble(
            f"{home.folder} contains a member of a different cluster. Choose another directory with"
            " --data-dir, or delete this one if you no longer need its data."
        )


class NewMember(NamedTuple):
    """The member that a machine asks the cluster to add."""

    peer_url: str
    host: str
    name: str
    """If empty, the name is derived from the host."""
    replaced: str
    """The name or id of the member that it replaces; empty for none."""


def enter(home: Home, access: ClusterAccess, new: NewMember, say: Say) -> tuple[str, str]:
    """Add this machine's member, which has no data yet, to the cluster. Return its name, and all
    members in the form of ``--initial-cluster``. Raises Trouble, and the client's errors."""
    with access.client() as client:
        # This comes first because the replaced member may be an earlier one on this machine.
        old = _replaced(home, client.cluster.members(), new.replaced) if new.replaced else None
        own = _own_place(client, new.peer_url, access.stranger, say)
        # Do this before adding the new member, because the majority is counted from all members,
        # including those that are down.
        if old is not None and not runs(old, access.stranger):
            remove(client, old.id)
            say(f"Removed {old.name or new.replaced} from the cluster. It was not running.")
            old = None
        others = {member.name for member in client.cluster.members() if member != own}
        name = choose_name(new.name, new.host, others)
        own = own or _add(client, new.peer_url, access.stranger, say)
        if old is not None:
            intend(client, old.id, own.id)
        return name, listed(client.cluster.members(), own.id, name)


def _replaced(home: Home, members: list[Member], name: str) -> Member | None:
    """Return the member to replace; None if an interrupted attempt has removed it. Raises Trouble
    if it never existed: with a misspelled name, the cluster would only grow."""
    old = find(members, name)
    if old is not None:
        write(home.replaced, name)
    elif read(home.replaced) != name:
        raise Trouble(
            f"Cannot replace {name}: the cluster has no member with this name. To see all members,"
            " run `kvorumctl member list` on a machine in the cluster. To join without replacing a"
            " member, omit --replace."
        )
    return old


def _own_place(client: Client, peer_url: str, connect: Connect, say: Say) -> Member | None:
    """Return the cluster's entry for this machine, if an interrupted attempt has added it. If its
    member has run, its data is lost, so remove the entry and return None. Raises Trouble."""
    own = _at(client.cluster.members(), peer_url)
    if own is None or not own.name:
        return own
    if runs(own, connect):
        raise Trouble(
            f"{own.name} is already running at {peer_url}, which is also this machine's address."
            " Choose another address for this member with --advertise."
        )
    remove(client, own.id)
    say(f"The data of {own.name} is missing from this machine, so it joins as a new member.")
    return None


def _at(members: list[Member], peer_url: str) -> Member | None:
    return next((member for member in members if peer_url in member.peer_urls), None)


def _add(client: Client, peer_url: str, connect: Connect, say: Say) -> Member:
    """Add a learner to the cluster. This waits until the cluster is stable and no other learner is
    left."""
    began = time.monotonic()
    told = ""
    while True:
        try:
            return client.cluster.add_member(peer_url, learner=True)
        except Error as error:
            waited, why = time.monotonic() - began, error.message
            if why != errors.TooManyLearners.message and not is_passing(error):
                raise
        if why == errors.Unhealthy.message and waited > _STEADY_SECONDS:
            _blame_missing(client, connect)
        if waited > PATIENCE:
            raise Trouble(
                f"The cluster cannot add a member now: {why}. If a learner is left over from an"
                " earlier attempt, find its ID with `kvorumctl member list`, then run `kvorumctl"
                " member remove ID`."
            )
        if why != told:
            reason = _REASONS.get(why, why)
            say(f"Waiting: {reason}.")
            told = why
        time.sleep(PAUSE)
        own = _at(client.cluster.members(), peer_url)
        if own is not None:  # the response was lost
            return own


_REASONS: Final = {
    errors.TooManyLearners.message: "another new member is still copying data",
    errors.Unhealthy.message: "the cluster needs a few seconds after its last change",
}


def _blame_missing(client: Client, connect: Connect) -> None:
    """Raise Trouble if a member does not respond."""
    missing = next((one for one in client.cluster.members() if not runs(one, connect)), None)
    if missing is not None:
        name = missing.name or f"{missing.id:x}"
        raise Trouble(
            f"{name} is not running. If you added a member now, the cluster could not survive"
            f" another failure. Start {name} and run this command again. If {name} is permanently"
            f" lost, replace it with this machine: add --replace {name}"
        )
