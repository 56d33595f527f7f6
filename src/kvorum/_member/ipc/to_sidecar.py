"""The functions of the sidecar that the server process calls. Their handlers have the details."""

from __future__ import annotations

from typing import Final

from kvorum._member.ipc.connection import RemoteFunction

HttpResponseTuple = tuple[int, bytes, list[tuple[str, str]]]
"""The status, body and headers of an HTTP response."""

START: Final[RemoteFunction[[bytes, tuple[int, int, float], int], None]] = RemoteFunction("start")
"""Takes the pickled settings; the member's ID, the cluster's ID and the Unix time of the start; and
the last report that an earlier sidecar has acknowledged. This is always the first call."""
REPORT: Final[RemoteFunction[[bytes], None]] = RemoteFunction("report")
"""Takes a marshaled `ServerActivityReport`."""
CLIENT_REQUEST: Final[RemoteFunction[[str, bytes, bool], bytes]] = RemoteFunction("client_request")
"""Takes an Insight method, its request, and whether the user is root. Returns the response."""
PEER_REQUEST: Final[RemoteFunction[[str, bytes], HttpResponseTuple]] = RemoteFunction(
    "peer_request"
)
"""Takes an Insight method, and another member's request."""
DASHBOARD_FILE: Final[RemoteFunction[[str, str, str, str], HttpResponseTuple]] = RemoteFunction(
    "dashboard_file"
)
"""Takes the method, the path, and the headers If-None-Match and Accept-Encoding."""
OPEN_FILES: Final[RemoteFunction[[], None]] = RemoteFunction("open_files")
"""Opens the member's database."""
COMPACTING: Final[RemoteFunction[[int], None]] = RemoteFunction("compacting")
"""Takes a revision, and waits until the backups no longer need the ones up to it."""
ARCHIVED_REVISION: Final[RemoteFunction[[], int | None]] = RemoteFunction("archived_revision")
"""Returns the last revision in the archive, or None if another member takes the backups."""
SAVED_REVISION: Final[RemoteFunction[[], int]] = RemoteFunction("saved_revision")
"""Returns the last revision that the backups have saved."""
FINAL_BACKUP: Final[RemoteFunction[[int], str]] = RemoteFunction("final_backup")
"""Takes the revision at which the member has stopped. Returns why the backup has failed, or ""."""
