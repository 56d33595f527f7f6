"""Converts the client's errors to etcdctl's messages, and adds advice in a terminal."""

from __future__ import annotations

import sys
from typing import Final

from kvorum._cli.ctl.local_member_defaults import PASSWORD_FILE_KEY
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_CONNECTION, EXIT_ERROR, CommandError
from kvorum.client.errors import (
    LOST_RESPONSE_PREFIXES,
    Error,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
)

_AUTH_FAILED_MESSAGE: Final = "etcdserver: authentication failed, invalid user ID or password"
_SERVER_ERROR_PREFIXES: Final = ("etcdserver: ", "etcdserver/", "raft")
"""The prefixes of errors from etcd's servers. etcdctl prints these errors without a code."""
_DEADLINE_MESSAGE: Final = "context deadline exceeded"
"""The error of a server that has no leader for a write."""

_HINTS_BY_MESSAGE: Final = {
    _DEADLINE_MESSAGE: (
        "There is no leader. To see which members are down, run `{tool} endpoint health --cluster`."
    ),
    _AUTH_FAILED_MESSAGE: "Check --user and --password.",
    "etcdserver: user name is empty": "This cluster requires authentication. Add --user NAME.",
    "etcdserver: permission denied": (
        "To see the permissions of this user, run `{tool} user get NAME --detail` as root."
    ),
    "etcdserver: mvcc: required revision has been compacted": (
        "This part of the history was deleted. Omit --rev, or pass a newer revision."
    ),
    "etcdserver: mvcc: required revision is a future revision": (
        "This revision does not exist yet. To see the current one, run"
        " `{tool} endpoint status -w fields`."
    ),
    "etcdserver: mvcc: database space exceeded": (
        "To free space, run `{tool} compaction REVISION`, then `{tool} defrag --cluster`, then"
        " `{tool} alarm disarm`."
    ),
    "etcdserver: requested lease not found": (
        "The lease has expired or was revoked. To create a new one, run `{tool} lease grant TTL`."
    ),
    "etcdserver: member not found": ("To see all members and their IDs, run `{tool} member list`."),
    "etcdserver: unhealthy cluster": (
        "A member is down or has just joined. Try again in 5 seconds, or run `{tool} doctor`."
    ),
    "etcdserver: re-configuration failed due to not enough started members": (
        "Start the members that were added before, or remove them. To see them, run"
        " `{tool} member list`."
    ),
    "etcdserver: root user does not exist": "First create this user: `{tool} user add root`.",
    "etcdserver: no leader": (
        "More than half of the members must be running. To see which ones are down, run"
        " `{tool} endpoint health --cluster`."
    ),
    "etcdserver: not leader": (
        "To see which member is the leader, run `{tool} endpoint status --cluster`."
    ),
}
"""What to do about an error, by its message."""


def format_error(error: Error) -> str:
    """Return the message that etcdctl prints for an error. If the client's own message contains
    more details, they follow in parentheses."""
    message = error.message
    if message.startswith(_SERVER_ERROR_PREFIXES) or message == _DEADLINE_MESSAGE:
        return message
    has_failed_at_once = isinstance(error, OutcomeUnknown) and message.startswith(
        LOST_RESPONSE_PREFIXES
    )
    if isinstance(error, Unavailable | OutcomeUnknown) and not has_failed_at_once:
        # etcdctl retries until the timeout, and then only reports that.
        return f"context deadline exceeded ({message})"
    name = "".join(part.capitalize() for part in error.code.split("_"))
    return f"rpc error: code = {name} desc = {message}"


def to_command_error(
    error: Error, invocation: Invocation, template: str = "", code: int = 0, *, hint: str = ""
) -> CommandError:
    """Convert a client's error to the error with which the program exits. ``template`` can contain
    ``{}`` as a placeholder for the client's error. ``hint`` replaces the usual advice, and is also
    printed outside a terminal."""
    message = format_error(error)
    if template:
        message = template.format(message)
    if error.message == _AUTH_FAILED_MESSAGE and PASSWORD_FILE_KEY in invocation.explicit_flags:
        from kvorum._hosting.provisioning.admin_access import explain_refused_password

        hint = explain_refused_password(invocation.explicit_flags[PASSWORD_FILE_KEY])
    return CommandError(
        f"{message}\n{hint}" if hint else message + get_error_hint(error, invocation),
        code or (EXIT_BAD_CONNECTION if error.message == _AUTH_FAILED_MESSAGE else EXIT_ERROR),
    )


def to_partial_write_error(
    error: Error, invocation: Invocation, written: int, total: int
) -> CommandError:
    """Convert an error that has stopped a command after it changed ``written`` of its keys."""
    at_least = "At least " if isinstance(error, OutcomeUnknown | QuotaExceeded) else ""
    progress = f"{at_least}{written:,} of {total:,} keys were changed"
    return to_command_error(error, invocation, f"{{}}. {progress}. To finish, run this again")


def get_error_hint(error: Error, invocation: Invocation) -> str:
    """Return a line of advice if standard error is a terminal; otherwise, an empty string."""
    if not sys.stderr.isatty():
        return ""
    hint = _HINTS_BY_MESSAGE.get(error.message, "")
    if (
        not hint
        and isinstance(error, Unavailable)
        and not error.message.startswith(_SERVER_ERROR_PREFIXES)
    ):
        names = ", ".join(invocation["endpoints"])
        hint = (
            f"No server is responding at {names}. Check that it is running, or pass the addresses"
            " of other servers with --endpoints."
        )
    return f"\n{hint.format(tool=invocation.path[0].name)}" if hint else ""
