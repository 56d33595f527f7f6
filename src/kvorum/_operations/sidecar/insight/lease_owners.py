"""Remembers which user created each lease, because lease records do not store the user."""

from __future__ import annotations

from typing import Final

from kvorum._member.ipc.key_truncation import Label, truncate_label
from kvorum._member.ipc.sidecar_messages import ServerActivityReport

MAX_TRACKED_LEASES: Final = 50_000
"""Maximum number of leases to remember, which takes about 5 MB. The oldest are forgotten first."""


class LeaseOwnerTracker:
    """``users`` maps lease IDs to user names. It is empty while authentication is disabled."""

    def __init__(self) -> None:
        self.users: dict[int, Label] = {}

    def observe(self, report: ServerActivityReport) -> None:
        for lease in report.leases:
            if not lease.ttl:
                self.users.pop(lease.id, None)
            elif lease.user:
                if len(self.users) >= MAX_TRACKED_LEASES:
                    del self.users[next(iter(self.users))]
                self.users[lease.id] = truncate_label(lease.user)
