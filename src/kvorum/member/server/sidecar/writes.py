"""Records who writes each revision, because the database does not contain it.

This runs for every write in the cluster, so it only collects numbers.
`kvorum.sidecar.insight.writers` stores them in the sidecar.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import Any, Final

from kvorum.common.types import Index, Principal, Revision
from kvorum.member.ipc.names import MAX_LABEL
from kvorum.member.server.consensus.applied import Applied

MOST: Final = 60_000
"""Maximum number of writers, and of revisions, in one `ReportedWrites`. Numbers of writers have 16
bits."""
_UNKNOWN: Final = 0
_REVOKE: Final = "lease_revoke"


class WriteRecorder:
    """A subscriber of applied batches. ``reached`` returns the last applied entry and the newest
    revision. ``is_new`` returns whether this member received an entry without delay. ``unix_time``
    returns seconds since 1970."""

    def __init__(
        self,
        reached: Callable[[], tuple[Index, Revision]],
        is_new: Callable[[Index], bool],
        unix_time: Callable[[], float],
    ) -> None:
        self._reached = reached
        self._is_new = is_new
        self._unix_time = unix_time
        self._index, newest = reached()
        self._newest = int(newest)
        self._time = 0
        self._pieces: list[tuple[Any, ...]] = []
        self._begin(is_new=False)

    def _begin(self, *, is_new: bool) -> None:
        self._first = self._newest + 1
        self._new = is_new
        self._numbers: list[int] = []
        self._writers = [("", "")]  # that of _UNKNOWN
        self._users: dict[str, dict[str, int]] = {}
        """The numbers by user, then by address including the port."""

    def take(self) -> list[tuple[Any, ...]]:
        """Return a `kvorum.member.ipc.observed.ReportedWrites` for each period since the last
        call."""
        self._end(is_new=self._new)
        pieces, self._pieces = self._pieces, []
        return pieces

    def _end(self, *, is_new: bool) -> None:
        if self._numbers:
            numbers = array("H", self._numbers).tobytes()
            self._pieces.append((self._first, self._time, self._new, numbers, self._writers))
        self._begin(is_new=is_new)

    def applied(self, batch: Applied) -> None:
        first, self._index = Index(self._index + 1), batch.index
        newest = self._newest
        if batch.revision == newest:
            return  # nothing was written
        # If the first entry of a batch was not late, none was.
        is_new = self._is_new(first)
        if is_new is not self._new or len(self._numbers) > MOST or len(self._writers) > MOST // 2:
            self._end(is_new=is_new)
        if not self._numbers:
            self._time = int(self._unix_time() * 1000)
        # Most writes are from a few users, so usually only the address is looked up.
        asking: Principal | None = None
        user = ""
        known: dict[str, int] = {}
        for request in batch.requests:
            revision = int(request.revision)
            if revision == newest:
                continue
            newest = revision
            caller = request.caller
            principal = caller.principal
            if principal is not asking:
                asking = principal
                user = principal.user[:MAX_LABEL]
                known = self._users.setdefault(user, {})
            peer = getattr(caller, "peer", "")
            number = known.get(peer) or self._add(user, peer)
            # Most leases are revoked by the leader when they expire, as the user root.
            if not peer and request.kind == _REVOKE:
                number = _UNKNOWN
            self._numbers.append(number)
        self._newest = newest

    def restore(self) -> None:
        """Leave out the revisions up to the current one, because entries were skipped."""
        self._end(is_new=False)
        self._index, newest = self._reached()
        self._newest = int(newest)
        self._begin(is_new=False)

    def _add(self, user: str, peer: str) -> int:
        # A batch can have as many requests as there are numbers, but not from as many addresses.
        self._writers.append((user, peer.rpartition(":")[0].strip("[]")[:MAX_LABEL]))
        number = self._users[user][peer] = len(self._writers) - 1
        return number
