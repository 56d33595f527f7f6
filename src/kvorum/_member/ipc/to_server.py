"""The functions of the server process that the sidecar calls. Their handlers have the details."""

from __future__ import annotations

from typing import Any, Final

from kvorum._member.ipc.connection import RemoteFunction

WatchCounts = list[tuple[tuple[str, str, bytes], int]]
"""Numbers of watches by user, address and key."""

STATUS: Final[RemoteFunction[[], tuple[Any, ...]]] = RemoteFunction("status")
"""Returns the fields of a `ServerStatus`."""
COMMIT: Final[RemoteFunction[[], None]] = RemoteFunction("commit")
"""Waits until everything that was applied is in the database file."""
WAIT_FOR_INDEX: Final[RemoteFunction[[], None]] = RemoteFunction("wait_for_index")
"""Waits until the index file lacks no large delete."""
WAIT_UNTIL_UP_TO_DATE: Final[RemoteFunction[[], str]] = RemoteFunction("wait_until_up_to_date")
"""Does a linearizable read. Returns why that has failed, or ""."""
COMPACTED_REVISION: Final[RemoteFunction[[], int]] = RemoteFunction("compacted_revision")
"""Returns the revision up to which records may have been deleted."""
OPEN_FILES: Final[RemoteFunction[[], None]] = RemoteFunction("open_files")
"""Calls `to_sidecar.OPEN_FILES` at a time when the database cannot be replaced."""
PEER_REQUEST: Final[RemoteFunction[[str, str, bytes, float], tuple[int, bytes, str, int]]] = (
    RemoteFunction("peer_request")
)
"""Takes a URL, a path, a body and a timeout in seconds. Returns a status, a body, an error, and
its ``MemberReport.SilenceCause``."""
HASHES: Final[RemoteFunction[[int], list[tuple[int, int, int]]]] = RemoteFunction("hashes")
"""Takes a revision. Returns the fields of each member's `KeyValueHash`, this member's first."""
USER_IDLE_TIMES: Final[RemoteFunction[[], dict[str, float]]] = RemoteFunction("user_idle_times")
"""Returns the seconds since each user's last request."""
LEASE_TIMES: Final[RemoteFunction[[list[int]], list[tuple[float, bool] | None]]] = RemoteFunction(
    "lease_times"
)
"""Takes lease IDs. Returns their remaining seconds and whether they were renewed, if known."""
WATCHES: Final[RemoteFunction[[], tuple[int, int, WatchCounts]]] = RemoteFunction("watches")
"""Returns the number of watches, how many of them were counted, and the counts."""
SEND_REPORT: Final[RemoteFunction[[], None]] = RemoteFunction("send_report")
"""Calls `to_sidecar.REPORT` now."""
REPORT_ACKED: Final[RemoteFunction[[int], None]] = RemoteFunction("report_acked")
"""Takes the sequence number of a report that the sidecar has recorded."""
FAILED: Final[RemoteFunction[[], None]] = RemoteFunction("failed")
"""Restarts the sidecar."""
LOG: Final[RemoteFunction[[bytes], None]] = RemoteFunction("log")
"""Takes a log line in JSON."""
BACKUP_METRICS: Final[RemoteFunction[[dict[str, float], dict[str, float], int], None]] = (
    RemoteFunction("backup_metrics")
)
"""Takes the pending bytes, the Unix times of the last backups, and the number of errors."""
AUTOPILOT_OBSERVE: Final[RemoteFunction[[float], bytes]] = RemoteFunction("autopilot_observe")
"""Takes a delay in seconds. Returns an encoded ``MembersResponse``."""
AUTOPILOT_PUBLISH: Final[RemoteFunction[[bytes, str], None]] = RemoteFunction("autopilot_publish")
"""Takes an encoded ``HistoryEstimate`` and a warning. Either can be empty."""
AUTOPILOT_EXECUTE: Final[RemoteFunction[[str, int, str], bool]] = RemoteFunction(
    "autopilot_execute"
)
"""Takes the fields of an `AutopilotAction`. Returns whether it has succeeded."""
