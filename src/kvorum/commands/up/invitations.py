"""Admits machines with join tokens, using only etcd's own requests.

Each token has a user, and a role of the same name that can write one key. A new machine writes its
request to that key. A member that was set up with ``kvorum up`` writes the response to another key,
whose name is derived from the request, and lets the token's user read it. Once the machine has the
response, it deletes the user.

Anyone with a broad role can read and write these keys, so their existence proves nothing. `sealing`
describes how their values are protected. The user and the role, which only root can change,
determine whether a token can still be used, and by which machine.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum.client.data import Entry
from kvorum.client.errors import Denied, Error
from kvorum.commands.up.authority import Authority, hash_of, is_whole
from kvorum.commands.up.backups import saved
from kvorum.commands.up.certificates import authority_of, config_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home
from kvorum.commands.up.replacing import PATIENCE, PAUSE, Say, persist
from kvorum.commands.up.sealing import make_request, read_request, seal, unseal
from kvorum.commands.up.tokens import (
    NEW_TOKEN,
    NO_AUTHORITY,
    Token,
    has_expired,
    is_tokens_user,
    new_token,
    secret_of,
    valid_id,
)
from kvorum.common import errors, reserved
from kvorum.common.log import get_logger

if TYPE_CHECKING:
    from kvorum.client import Client

KEYS: Final = f"{reserved.KEYS}join/"
_ANSWER_LIFE: Final = 60
"""How long requests and responses are kept, in seconds. An interrupted machine asks again."""
_ASK_SECONDS: Final = 5.0
"""The interval between two requests of a machine. It repeats them because a member that has just
started may have missed the first one."""
_SILENCE: Final = 10.0
"""Seconds of waiting after which a message explains the reason."""

_GONE: Final = frozenset({errors.UserNotFound.message, errors.RoleNotFound.message})

Requests = frozenset[tuple[str, int]]
"""The keys and revisions of requests to join."""

lg = get_logger()


class Papers(NamedTuple):
    """The secrets that every machine of the cluster has."""

    authority: Authority
    user: str
    password: str
    backups: Sequence[Any] = ()
    """The fields of a `Setup`; empty if the member takes no backups."""

    @property
    def shared(self) -> str:
        """A secret that only the cluster's machines know. The password alone is not enough: a
        person may have chosen it, and somebody with a token could guess it."""
        return self.authority.private_key + self.password


def _papers(home: Home) -> Papers | None:
    """Return the cluster's secrets; None if some are missing or this user cannot read them."""
    access = home.access()
    if access is None:
        return None
    authority = authority_of(home)
    # Without TLS there is neither a certificate nor a key.
    is_complete = bool(authority.certificate) == bool(authority.key)
    setup = saved(home)
    backups = setup if setup.url else ()
    return Papers(authority, access.user, access.password, backups) if is_complete else None


def invite(home: Home, client: Client) -> Token:
    """Make a token that names the member here. Raises Trouble, and the client's errors."""
    papers = _papers(home)
    if papers is None or not home.has_member:
        raise Trouble(
            f"Cannot find a complete member of `kvorum up` in {home.folder}. Run this command on a"
            " machine in the cluster, as the user who started the member."
        )
    certificate = papers.authority.first_certificate
    known_by = hash_of(certificate) if certificate else NO_AUTHORITY
    address = config_of(home.config).advertise_client_urls[0].netloc
    token = new_token(address, known_by, papers.shared)
    remove_old(client)
    key = KEYS + token.user
    auth = client.auth
    auth.add_role(token.user)
    # Members of earlier versions delete tokens that have no key. It needs no lease, because it is
    # deleted with the role.
    client.put(key, "")
    auth.grant_permission(token.user, "write", key)
    auth.add_user(token.user, password=token.password)
    auth.grant_role(token.user, token.user)
    return token


def remove_old(client: Client) -> None:
    """Delete the users and roles of tokens that have expired or were made by an earlier version.
    Raises the client's errors."""
    for name in {*client.auth.users(), *client.auth.roles()}:
        if is_tokens_user(name) and valid_id(name) is None:
            withdraw(client, name)


def withdraw(client: Client, user: str) -> None:
    """Revoke a token and delete its key. Other machines may do the same at the same time."""
    persist(lambda: client.auth.delete_role(user), errors.RoleNotFound.message)
    persist(lambda: client.auth.delete_user(user), errors.UserNotFound.message)
    # Responses expire. Deleting them by their prefix would fail if somebody had written more keys
    # there than one request may delete.
    client.delete(KEYS + user, retry=True)


# What a member does


def admit_new(home: Home, client: Client, handled: Requests) -> Requests:
    """Respond to the requests in the keys of all valid tokens, unless they are in ``handled``.
    Return all requests that are handled now. Raises the client's errors."""
    users = [name for name in client.auth.users() if valid_id(name) is not None]
    found = [entry for name in users if (entry := client.get(KEYS + name)) is not None]
    for entry in found:
        if (entry.key, entry.mod_revision) not in handled:
            admit(home, client, entry)
    return frozenset((entry.key, entry.mod_revision) for entry in found)


def admit(home: Home, client: Client, entry: Entry) -> None:
    """Respond to the request in a token's key, if a machine with that token has written it. Raises
    the client's errors."""
    user = entry.key.removeprefix(KEYS)
    token_id, papers = valid_id(user), _papers(home)
    if token_id is None or papers is None or not entry.raw:
        return
    secret = secret_of(token_id, papers.shared)
    try:
        request = read_request(entry.raw, secret)
        answer = seal(papers, request, secret)
    except ValueError as error:
        lg.warn("ignored an invalid request to join", key=entry.key, error=error)
        return
    name = f"{entry.key}/{request.answer_name}"
    if _is_first(client, user, name):
        client.put(name, answer, ttl=_ANSWER_LIFE, retry=True)
        lg.info("admitted a machine to the cluster", machine=request.who, token=user)


def _is_first(client: Client, user: str, answer: str) -> bool:
    """Whether only the machine that will read this response has used the token. If a second machine
    uses it, revoke the token, because one of the two may have stolen it.

    The token's role shows which machine was first. Two members may respond to different machines at
    the same time, so each checks the role again after changing it: at least the later one sees both
    machines.
    """
    try:
        client.auth.roles(user=user)  # fails if only the user was deleted
        answers = _readable(client, user)
        if answer not in answers:
            client.auth.grant_permission(user, "read", answer)
            answers = _readable(client, user)
    except Error as error:
        if error.message not in _GONE:
            raise
        return False  # it was used or revoked
    if answers == {answer}:
        return True
    lg.warn("revoked a join token because two machines have used it", token=user)
    withdraw(client, user)
    return False


def _readable(client: Client, role: str) -> set[str]:
    return {one.start for one in client.auth.permissions(role) if one.access == "read"}


# What a new machine does


def ask(client: Client, token: Token, private_key: str, who: str, *, say: Say) -> Papers:
    """Ask to join, wait for a member's response, and return the cluster's secrets. ``client``
    authenticates as the token's user. Raises Trouble, and the client's errors."""
    request = make_request(private_key, who)
    key = KEYS + token.user
    began = time.monotonic()
    asked, told = -_ASK_SECONDS, False
    while (now := time.monotonic()) < began + PATIENCE:
        try:
            if now >= asked + _ASK_SECONDS:
                client.put(key, request.text(token.secret), ttl=_ANSWER_LIFE, retry=True)
                asked = now
            answer = client.get(f"{key}/{request.answer_name}")
        except Denied as error:
            if error.message != errors.PermissionDenied.message:
                raise _refused(token) from None
            answer = None  # no member has responded yet
        papers = _open(answer, private_key, token) if answer is not None else None
        if papers is not None:
            return papers
        if not told and now > began + _SILENCE:
            say("Waiting for a member of the cluster to admit this machine.")
            told = True
        time.sleep(PAUSE)
    raise Trouble(
        "No member has admitted this machine. Only running members that were set up with `kvorum"
        " up` can do so. If they still run an earlier version of Kvorum, restart them. Then run"
        " this command again."
    )


def _refused(token: Token) -> Trouble:
    if has_expired(token.id):
        return Trouble(f"This join token has expired. Tokens are valid for one hour. {NEW_TOKEN}")
    return Trouble(
        f"The cluster at {token.address} does not accept this join token. It has probably been"
        f" used already: each token admits only one machine. {NEW_TOKEN}\nIf none of your machines"
        " has used the token, it was stolen, and the thief has full access to the cluster. In that"
        ' case, see "Replace the cluster\'s secrets" in docs/operating.md.'
    )


def _open(answer: Entry, private_key: str, token: Token) -> Papers | None:
    """Return the secrets in a response; None if no member of the token's cluster wrote it."""
    try:
        authority, user, password, *backups = unseal(answer.raw, private_key, token.secret)
        papers = Papers(Authority(*authority), user, password, *map(tuple, backups))
        is_right = is_whole(papers.authority, token.authority) if token.has_tls else True
    except (TypeError, ValueError):
        return None
    return papers if is_right else None
