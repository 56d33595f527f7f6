"""Replaces one member with another, using only etcd's own requests.

A running member is removed once its successor can vote. A member that is down is removed first,
because the majority is counted from all members. The cluster stores which member replaces which, so
any machine can continue after an interruption. This is stored in the names of roles, not in keys:
anyone with a broad role can write keys, but only root can create roles.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.client.data import Member
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.common import errors

if TYPE_CHECKING:
    from kvorum.client import Client

_ROLE: Final = re.compile("kvorum-replace-([0-9a-f]+)-([0-9a-f]+)")
"""The form of the roles' names, which contain the IDs of the old member and its successor."""
PAUSE: Final = 0.25
"""The interval in seconds at which a request is retried while the cluster cannot carry it out."""
PATIENCE: Final = 60.0
"""How long to wait for the cluster to become stable, in seconds. It takes 5 seconds after each
start of a member."""
NOT_YET: Final = frozenset(
    {
        errors.LearnerNotReady.message,
        errors.MemberNotEnoughStarted.message,
        errors.Unhealthy.message,
    }
)

_ANSWER_SECONDS: Final = 6.0
"""How long to wait for a busy member. If a member is not running, the connection fails at once."""

Connect = Callable[[list[str]], "Client"]
"""Returns a client for these servers that does not authenticate."""
Say = Callable[[str], object]
"""Prints one line about the progress."""


def find(members: Iterable[Member], name: str) -> Member | None:
    """Return the member with this name, or with this hexadecimal id."""
    return next((member for member in members if name in (member.name, f"{member.id:x}")), None)


def runs(member: Member, connect: Connect, seconds: float = _ANSWER_SECONDS) -> bool:
    """Whether a member responds to this machine. An error from the member counts as a response."""
    if not member.client_urls:
        return False  # the member has never run
    with connect(member.client_urls) as client:
        try:
            # A member can respond to a serializable read even if the cluster has no majority.
            client.with_options(timeout=seconds, serializable=True).get("kvorum")
        except (Unavailable, OutcomeUnknown):
            return False
        except Error:
            pass
    return True


class _Replacement(NamedTuple):
    role: str
    old: int
    successor: int


def _replacements(client: Client) -> list[_Replacement]:
    found = filter(None, map(_ROLE.fullmatch, client.auth.roles()))
    return [_Replacement(one[0], int(one[1], 16), int(one[2], 16)) for one in found]


def intend(client: Client, old: int, successor: int) -> None:
    """Store that ``old`` is to be removed once ``successor`` can vote. This overrides earlier
    choices of a successor."""
    for earlier in _replacements(client):
        if earlier.old == old:
            _delete(client, earlier.role)
    role = f"kvorum-replace-{old:x}-{successor:x}"
    persist(lambda: client.auth.add_role(role), errors.RoleAlreadyExist.message)


def successor_of(client: Client, old: int) -> int:
    """Return the id of the member that was chosen, or 0."""
    return next((one.successor for one in _replacements(client) if one.old == old), 0)


def promote(client: Client, member: int) -> None:
    """Promote a learner, and return once it can vote. This waits until it has copied all data.
    Raises the client's errors."""
    persist(lambda: client.cluster.promote_member(member), errors.MemberNotLearner.message)


def remove(client: Client, member: int) -> None:
    """Remove a member, and return once this is done. Raises the client's errors."""
    persist(lambda: client.cluster.remove_member(member), errors.MemberNotFound.message)


def remove_replaced(client: Client, successor: int, say: Say) -> None:
    """Remove the members that ``successor`` replaces. It must be able to vote. Raises the client's
    errors."""
    for one in _replacements(client):
        old = next((member for member in client.cluster.members() if member.id == one.old), None)
        if old is not None and one.successor == successor:
            remove(client, old.id)
            say(f"Removed {old.name or f'{old.id:x}'} from the cluster. It has been replaced.")
            old = None
        # Delete the role after the member: until then, the role shows what is left to do.
        if old is None:
            _delete(client, one.role)


def _delete(client: Client, role: str) -> None:
    persist(lambda: client.auth.delete_role(role), errors.RoleNotFound.message)


def persist(do: Callable[[], object], done: str) -> None:
    """Repeat a request until it succeeds. The error message ``done`` means that an earlier attempt
    has succeeded."""
    end = time.monotonic() + PATIENCE
    while True:
        try:
            do()
        except Error as error:
            if error.message == done:
                return
            if error.message == errors.LearnerNotReady.message:
                # The learner is still copying data, which may take long.
                end = time.monotonic() + PATIENCE
            elif time.monotonic() > end or not is_passing(error):
                raise
        else:
            return
        time.sleep(PAUSE)


def is_passing(error: Error) -> bool:
    """Whether the same request may succeed a little later."""
    return error.message in NOT_YET or isinstance(error, Unavailable | OutcomeUnknown)
