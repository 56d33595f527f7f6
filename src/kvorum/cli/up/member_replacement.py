"""Replaces one member with another, using only the standard etcd API.

A running member is removed once its replacement can vote. A member that is down is removed first,
because the majority is counted from all members. The cluster stores which member replaces which, so
any machine can continue after an interruption. This is stored in the names of roles, not in keys:
anyone with a broad role can write keys, but only root can create roles.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.client.results import Member
from kvorum.common import errors

if TYPE_CHECKING:
    from kvorum.client import Client

_REPLACEMENT_ROLE_PATTERN: Final = re.compile("kvorum-replace-([0-9a-f]+)-([0-9a-f]+)")
"""Matches role names that contain the IDs of an old member and its replacement."""
RETRY_INTERVAL_SECONDS: Final = 0.25
"""The interval in seconds at which a request is retried while the cluster cannot carry it out."""
RETRY_TIMEOUT_SECONDS: Final = 60.0
"""How long to wait for the cluster to become stable, in seconds. It takes 5 seconds after each
start of a member."""
TRANSIENT_ERROR_MESSAGES: Final = frozenset(
    {
        errors.LearnerNotReady.message,
        errors.MemberNotEnoughStarted.message,
        errors.Unhealthy.message,
    }
)

_PROBE_TIMEOUT_SECONDS: Final = 6.0
"""How long to wait for a busy member. If a member is not running, the connection fails at once."""

ClientFactory = Callable[[list[str]], "Client"]
"""Returns a client for these servers that does not authenticate."""
LinePrinter = Callable[[str], object]
"""Prints one line of progress output."""


def find_member(members: Iterable[Member], name: str) -> Member | None:
    """Return the member with this name, or with this hexadecimal id."""
    return next((member for member in members if name in (member.name, f"{member.id:x}")), None)


def is_member_running(
    member: Member, connect: ClientFactory, timeout: float = _PROBE_TIMEOUT_SECONDS
) -> bool:
    """Whether a member responds to this machine. An error from the member counts as a response."""
    if not member.client_urls:
        return False  # the member has never run
    with connect(member.client_urls) as client:
        try:
            # A member can respond to a serializable read even if the cluster has no majority.
            client.with_options(timeout=timeout, serializable=True).get("kvorum")
        except (Unavailable, OutcomeUnknown):
            return False
        except Error:
            pass
    return True


class _PendingMemberReplacement(NamedTuple):
    role: str
    old_id: int
    new_id: int


def _list_pending_replacements(client: Client) -> list[_PendingMemberReplacement]:
    matches = filter(None, map(_REPLACEMENT_ROLE_PATTERN.fullmatch, client.auth.roles()))
    return [
        _PendingMemberReplacement(match[0], int(match[1], 16), int(match[2], 16))
        for match in matches
    ]


def record_pending_replacement(client: Client, old_id: int, new_id: int) -> None:
    """Record that ``old_id`` is to be removed once ``new_id`` can vote. This overrides any
    replacement recorded earlier."""
    for earlier in _list_pending_replacements(client):
        if earlier.old_id == old_id:
            _delete_role(client, earlier.role)
    role = f"kvorum-replace-{old_id:x}-{new_id:x}"
    retry_request(lambda: client.auth.add_role(role), errors.RoleAlreadyExist.message)


def get_replacement_id(client: Client, old_id: int) -> int:
    """Return the ID of the member that will replace ``old_id``, or 0 if there is none."""
    return next(
        (
            pending.new_id
            for pending in _list_pending_replacements(client)
            if pending.old_id == old_id
        ),
        0,
    )


def promote_learner(client: Client, member_id: int) -> None:
    """Promote a learner, and return once it can vote. This waits until it has copied all data.
    Raises client errors."""
    retry_request(lambda: client.cluster.promote_member(member_id), errors.MemberNotLearner.message)


def remove_member(client: Client, member_id: int) -> None:
    """Remove a member, and return once this is done. Raises client errors."""
    retry_request(lambda: client.cluster.remove_member(member_id), errors.MemberNotFound.message)


def remove_replaced_members(client: Client, new_id: int, print_line: LinePrinter) -> None:
    """Remove the members that ``new_id`` replaces. It must be able to vote. Raises client
    errors."""
    for pending in _list_pending_replacements(client):
        old_member = next(
            (member for member in client.cluster.members() if member.id == pending.old_id), None
        )
        if old_member is not None and pending.new_id == new_id:
            remove_member(client, old_member.id)
            print_line(
                f"Removed {old_member.name or f'{old_member.id:x}'} from the cluster. It has been"
                " replaced."
            )
            old_member = None
        # Delete the role after the member: until then, the role shows what is left to do.
        if old_member is None:
            _delete_role(client, pending.role)


def _delete_role(client: Client, role: str) -> None:
    retry_request(lambda: client.auth.delete_role(role), errors.RoleNotFound.message)


def retry_request(send: Callable[[], object], done_message: str) -> None:
    """Repeat a request until it succeeds. The error message ``done_message`` means that an earlier
    attempt has succeeded."""
    deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
    while True:
        try:
            send()
        except Error as error:
            if error.message == done_message:
                return
            if error.message == errors.LearnerNotReady.message:
                # The learner is still copying data, which may take a long time.
                deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
            elif time.monotonic() > deadline or not is_transient_error(error):
                raise
        else:
            return
        time.sleep(RETRY_INTERVAL_SECONDS)


def is_transient_error(error: Error) -> bool:
    """Whether the same request may succeed a little later."""
    return error.message in TRANSIENT_ERROR_MESSAGES or isinstance(
        error, Unavailable | OutcomeUnknown
    )
