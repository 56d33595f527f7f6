"""What a member's process tells the applications that use it. Each report is one line of JSON."""

from __future__ import annotations

import json
from typing import Final, NamedTuple, get_args


class Process(NamedTuple):
    """Identifies the process. Its ID is only valid in this PID namespace."""

    pid: int
    namespace: str


class Address(NamedTuple):
    """The instance has chosen its address."""

    address: str


class Cluster(NamedTuple):
    """The instance belongs to the cluster with this token."""

    token: str


class Access(NamedTuple):
    """Clients can connect with these settings. ``cacert`` is a path."""

    endpoints: list[str]
    user: str
    password: str
    cacert: str


class Socket(NamedTuple):
    """A local store serves on this socket in its private subdirectory, whose path may differ
    between containers."""

    name: str


class Serving(NamedTuple):
    """The instance's own member serves clients. This is repeated while it lasts."""


class Activity(NamedTuple):
    """The process has begun a step that may block."""

    text: str


class Reason(NamedTuple):
    """Why the instance is not ready; empty if it is."""

    text: str


class Waiting(NamedTuple):
    """A reason has lasted long enough to be logged; empty once the wait is over."""

    text: str


class Ready(NamedTuple):
    """The application may continue."""


class Warn(NamedTuple):
    """An operator should know this, but the instance continues."""

    text: str


class Changed(NamedTuple):
    """This instance has changed the cluster's members."""

    text: str


class Refused(NamedTuple):
    """The instance cannot run like this. An application that still waits gets the error."""

    text: str


class Failed(NamedTuple):
    """Something has failed, and the next process may succeed."""

    text: str


class Lost(NamedTuple):
    """The application's data is gone for good, so all of its calls must fail."""

    text: str


class Restart(NamedTuple):
    """The process exits for a normal reason, and needs a successor at once."""

    text: str


class InstallationGone(NamedTuple):
    """The process's files were deleted. An application that can start this version or a later one
    responds with `REPLACEMENT_OFFER`. This is repeated while it lasts."""

    version: str


class Replaced(NamedTuple):
    """The process exits, and another application starts its successor."""


class Released(NamedTuple):
    """The application has left, and others still use the member."""


class Stopping(NamedTuple):
    """The last application has left, so the process stops."""


Report = (
    Process
    | Address
    | Cluster
    | Access
    | Socket
    | Serving
    | Activity
    | Reason
    | Waiting
    | Ready
    | Warn
    | Changed
    | Refused
    | Failed
    | Lost
    | Restart
    | InstallationGone
    | Replaced
    | Released
    | Stopping
)
REPLACEMENT_OFFER: Final = "I can replace you"
_KINDS: Final = {kind.__name__: kind for kind in get_args(Report)}


def encode(report: Report) -> bytes:
    return f"{json.dumps([type(report).__name__, *report])}\n".encode()


def decode(line: bytes) -> Report | None:
    """Return None for a report of a later release. Further fields are ignored."""
    name, *values = json.loads(line)
    kind = _KINDS.get(name)
    return None if kind is None else kind(*values[: len(kind._fields)])
