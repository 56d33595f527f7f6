"""Replaces one member with another, using only the standard etcd API.

`plan_step` has the order of the steps, and `send_step` carries one out. `replace_member` runs them
all for a command, and the leader of ``embed.join`` runs one at a time.

A running member is removed once its replacement can vote. A member that is down is removed first,
because the majority is counted from all members. The cluster stores which member replaces which, so
any machine can continue after an interruption. This is stored in the names of roles, not in keys:
anyone with a broad role can write keys, but only root can create roles.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Generic, Literal, NamedTuple, Protocol, TypeVar

from kvorum._common import errors
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.client.results import Member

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


class _MemberLike(Protocol):
    @property
    def id(self) -> int: ...
    @property
    def learner(self) -> bool: ...


M = TypeVar("M", bound=_MemberLike)


class Step(NamedTuple, Generic[M]):
    """A membership change. For "add", the ``subject`` is the new member's address."""

    action: Literal["add", "promote", "remove"]
    subject: M | str


def plan_step(old: M | None, new: M | str | None, *, is_old_running: bool) -> Step[M] | None:
    """Return the next step of a replacement, or None if it is complete. ``new`` is an address until
    its member has been added. Without ``old``, the cluster grows; without ``new``, it shrinks."""
    if old is None or is_old_running:
        if isinstance(new, str):
            return Step("add", new)
        if new is not None and new.learner:
            return Step("promote", new)
    return None if old is None else Step("remove", old)


def send_step(client: Client, action: str, subject: int | str) -> None:
    """Try a step once. ``subject`` is a member's ID, or the comma-separated peer URLs to add.
    Raises client errors."""
    if isinstance(subject, str):
        client.cluster.add_member(*subject.split(","), learner=True)
    elif action == "promote":
        client.cluster.promote_member(subject)
    else:
        client.cluster.remove_member(subject)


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


class _PendingReplacement(NamedTuple):
    role: str
    old_id: int
    new_id: int


def _list_pending_replacements(client: Client) -> list[_PendingReplacement]:
    matches = filter(None, map(_REPLACEMENT_ROLE_PATTERN.fullmatch, client.auth.roles()))
    return [
        _PendingReplacement(match[0], int(match[1], 16), int(match[2], 16)) for match in matches
    ]


def record_pending_replacement(client: Client, old_id: int, new_id: int) -> None:
    """Record that ``old_id`` is to be removed once ``new_id`` can vote. This overrides any
    replacement recorded earlier."""
    for earlier in _list_pending_replacements(client):
        if earlier.old_id == old_id and earlier.new_id != new_id:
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


def add_learner(client: Client, peer_urls: str) -> Member:
    """Add a learner with these comma-separated URLs, and return it. Raises client errors."""
    retry_request(lambda: send_step(client, "add", peer_urls), errors.PeerURLExist.message)
    first_url = peer_urls.partition(",")[0]
    return next(member for member in client.cluster.members() if first_url in member.peer_urls)


def promote_learner(client: Client, member_id: int) -> None:
    """Promote a learner, and return once it can vote. This waits until it has copied all data.
    Raises client errors."""
    retry_request(lambda: send_step(client, "promote", member_id), errors.MemberNotLearner.message)


def remove_member(client: Client, member_id: int) -> None:
    """Remove a member, and return once this is done. Raises client errors."""
    retry_request(lambda: send_step(client, "remove", member_id), errors.MemberNotFound.message)


def replace_member(
    client: Client,
    old: Member | None,
    new: Member | str | None,
    print_line: LinePrinter,
    *,
    is_old_running: bool = False,
    is_new_running: bool = True,
    add: Callable[[Client, str], Member] = add_learner,
) -> Member | None:
    """Run the steps of `plan_step`, and return the new member. Unless it ``is_new_running``, stop
    before its promotion, which `finish_replacement` continues with. Raises client errors."""
    while step := plan_step(old, new, is_old_running=is_old_running):
        if isinstance(step.subject, str):
            new = add(client, step.subject)
            continue
        if isinstance(new, Member) and old is not None and is_old_running:
            record_pending_replacement(client, old.id, new.id)
        if not is_new_running and (old is None or is_old_running):
            break
        member = step.subject
        if step.action == "promote":
            promote_learner(client, member.id)
            print_line(f"{member.name or 'The new member'} has copied all data and can now vote.")
            new = replace(member, learner=False)
        else:
            remove_member(client, member.id)
            reason = "It has been replaced." if is_old_running else "It was not running."
            print_line(f"Removed {member.name or f'{member.id:x}'} from the cluster. {reason}")
            old = None
    _delete_finished_replacements(client)
    assert not isinstance(new, str)
    return new


def finish_replacement(
    client: Client, new: Member, connect: ClientFactory, print_line: LinePrinter
) -> None:
    """Let a member that is now running vote, and remove the one that it replaces, if any. Raises
    client errors."""
    old_ids = {one.old_id for one in _list_pending_replacements(client) if one.new_id == new.id}
    old = next((member for member in client.cluster.members() if member.id in old_ids), None)
    is_running = old is not None and is_member_running(old, connect)
    replace_member(client, old, new, print_line, is_old_running=is_running)


def _delete_finished_replacements(client: Client) -> None:
    # The roles come first, because the member list must be newer than they are.
    if pending := _list_pending_replacements(client):
        ids = {member.id for member in client.cluster.members()}
        for replacement in pending:
            if replacement.old_id not in ids:
                _delete_role(client, replacement.role)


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
