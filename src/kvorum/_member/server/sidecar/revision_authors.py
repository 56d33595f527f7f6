"""Records who writes each revision, because the database does not contain it.

This runs for every write in the cluster, so it only collects numbers.
`kvorum._operations.sidecar.insight.revision_authors` stores them in the sidecar.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import Any, Final

from kvorum._common.reserved_names import ADMIN_USER, INSTANCE_METADATA
from kvorum._common.types import Index, Principal, Revision
from kvorum._member.ipc.key_truncation import MAX_LABEL_CHARS
from kvorum._member.server.consensus.applied_feed import AppliedBatch

MAX_SEGMENT_ITEMS: Final = 60_000
"""Maximum number of writers, and of revisions, in one `RevisionAuthorBatch`. Writer IDs have 16
bits."""
_UNKNOWN_WRITER: Final = 0
_LEASE_REVOKE: Final = "lease_revoke"


class AuthorRecorder:
    """A subscriber of applied batches. ``get_position`` returns the last applied entry and the
    newest revision. ``is_timely`` returns whether this member received an entry without delay.
    ``unix_time`` returns seconds since 1970."""

    def __init__(
        self,
        get_position: Callable[[], tuple[Index, Revision]],
        is_timely: Callable[[Index], bool],
        unix_time: Callable[[], float],
    ) -> None:
        self._get_position = get_position
        self._is_timely = is_timely
        self._unix_time = unix_time
        self._index, last_revision = get_position()
        self._last_revision = int(last_revision)
        self._started_at_ms = 0
        self._segments: list[tuple[Any, ...]] = []
        self._start_segment(is_timely=False)

    def _start_segment(self, *, is_timely: bool) -> None:
        self._first_revision = self._last_revision + 1
        self._segment_is_timely = is_timely
        self._writer_ids: list[int] = []
        self._writers = [("", "")]  # the entry for _UNKNOWN_WRITER
        self._ids_by_user: dict[str, dict[str, int]] = {}
        """The writer IDs by user, then by address including the port."""

    def drain_segments(self) -> list[tuple[Any, ...]]:
        """Return a `kvorum._member.ipc.sidecar_messages.RevisionAuthorBatch` for each period since
        the last call."""
        self._finish_segment(is_timely=self._segment_is_timely)
        segments, self._segments = self._segments, []
        return segments

    def _finish_segment(self, *, is_timely: bool) -> None:
        if self._writer_ids:
            writer_ids = array("H", self._writer_ids).tobytes()
            self._segments.append(
                (
                    self._first_revision,
                    self._started_at_ms,
                    self._segment_is_timely,
                    writer_ids,
                    self._writers,
                )
            )
        self._start_segment(is_timely=is_timely)

    def on_applied(self, batch: AppliedBatch) -> None:
        first_index, self._index = Index(self._index + 1), batch.index
        last_revision = self._last_revision
        if batch.revision == last_revision:
            return  # nothing was written
        # If the first entry of a batch was not late, none was.
        is_timely = self._is_timely(first_index)
        if (
            is_timely is not self._segment_is_timely
            or len(self._writer_ids) > MAX_SEGMENT_ITEMS
            or len(self._writers) > MAX_SEGMENT_ITEMS // 2
        ):
            self._finish_segment(is_timely=is_timely)
        if not self._writer_ids:
            self._started_at_ms = int(self._unix_time() * 1000)
        # Most writes are from a few users, so usually only the address is looked up.
        last_principal: Principal | None = None
        user = ""
        ids_by_peer: dict[str, int] = {}
        for request in batch.requests:
            revision = int(request.revision)
            if revision == last_revision:
                continue
            last_revision = revision
            caller = request.caller
            principal = caller.principal
            if principal is not last_principal:
                last_principal = principal
                user = principal.user[:MAX_LABEL_CHARS]
                ids_by_peer = self._ids_by_user.setdefault(user, {})
            peer = getattr(caller, "peer", "")
            writer_id = ids_by_peer.get(peer) or self._add_writer(user, peer, caller)
            # Most leases are revoked by the leader when they expire, as the user root.
            if not peer and request.kind == _LEASE_REVOKE:
                writer_id = _UNKNOWN_WRITER
            self._writer_ids.append(writer_id)
        self._last_revision = last_revision

    def reload_state(self) -> None:
        """Leave out the revisions up to the current one, because entries were skipped."""
        self._finish_segment(is_timely=False)
        self._index, last_revision = self._get_position()
        self._last_revision = int(last_revision)
        self._start_segment(is_timely=False)

    def _add_writer(self, user: str, peer: str, caller: Any) -> int:
        address = peer.rpartition(":")[0].strip("[]")
        if user == ADMIN_USER:  # all instances of an application log in as this user
            call = getattr(caller, "caller", caller)
            address = dict(getattr(call, "metadata", ())).get(INSTANCE_METADATA, address)
        # A batch can have as many requests as there are writer IDs, but not from as many addresses.
        self._writers.append((user, address[:MAX_LABEL_CHARS]))
        writer_id = self._ids_by_user[user][peer] = len(self._writers) - 1
        return writer_id
