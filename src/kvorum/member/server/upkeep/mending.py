"""Replaces damaged records with copies from other members, which have the same ones.

The caller waits, even on the event loop, because it may be in the middle of applying an entry, and
all members must apply it in the same way. This usually takes a few milliseconds, and happens once
for each damaged record.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from threading import get_ident
from typing import Final, NamedTuple

from kvorum.common.errors import DamagedRecord
from kvorum.common.h2.server.http import HttpRequest, HttpResponse, text_response
from kvorum.common.log import get_logger
from kvorum.common.threads import ThreadPool
from kvorum.common.types import RevKey
from kvorum.member.backend import BackendError, Bucket
from kvorum.member.backend.sums import SIZE, is_sound, with_sums
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.mvcc.revision import main_of
from kvorum.member.mvcc.store import Store
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient

PATH: Final = "/kvorum/record/"
"""The path at which members ask each other for records, followed by the revision in hex."""
PATIENCE: Final = 1.0
"""Seconds to wait for the other members' responses."""
APPLYING_PATIENCE: Final = 30.0
"""Seconds for which to ask the other members again while an entry is being applied. After that, the
member stops, because it cannot continue without the record."""
NOT_FOUND: Final = 404
AGAIN: Final = 10.0
"""Seconds after which to ask again for a record that nobody had."""
MAX_MISSED: Final = 1000

lg = get_logger()


class Copy(NamedTuple):
    """What another ``member`` has sent. ``is_unknown`` is whether one has said that it has no such
    revision."""

    record: bytes | None = None
    member: str = ""
    is_unknown: bool = False


def fetch_copy(http: HttpClient, cluster: RaftCluster, rev: bytes, patience: float) -> Copy:
    """Return the first copy of a record that another member sends. Ask again for ``patience``
    seconds. This blocks the thread."""
    deadline = time.monotonic() + patience
    while True:
        # In another thread, because this one may have an event loop that is waiting for the record.
        with ThreadPool(1, "kvorum-mending") as pool:
            found = pool.submit(asyncio.run, _ask(http, cluster, rev)).result()
        # The other members may have damaged records, too, and wait for this one.
        if found.record is not None or time.monotonic() >= deadline:
            return found


async def _ask(http: HttpClient, cluster: RaftCluster, rev: bytes) -> Copy:
    client = HttpClient(http.dialer)  # connections belong to one event loop
    headers, is_unknown = {CLUSTER_ID: f"{cluster.id:x}"}, False

    async def ask(member: ClusterMember, url: str) -> Copy:
        with suppress(OSError, ValueError):
            reply = await client.request(
                "GET", url, PATH + rev.hex(), headers=headers, timeout=PATIENCE, max_body=1 << 31
            )
            if reply.status == 200 and is_sound(rev, reply.body):
                return Copy(reply.body[:-SIZE], member.name or f"{member.id:x}")
            return Copy(is_unknown=reply.status == NOT_FOUND)
        return Copy()

    asked = [ask(member, url) for member in cluster.others() for url in member.peer_urls]
    try:
        for answer in asyncio.as_completed(asked, timeout=PATIENCE):
            found = await answer
            if found.record is not None:
                return found
            is_unknown |= found.is_unknown
    except TimeoutError:
        pass
    finally:
        await client.close()
    return Copy(is_unknown=is_unknown)


class Mending:
    """Replaces the records of a store. ``tell`` is called with the revision and the name of the
    member that had a copy."""

    def __init__(self, store: Store, cluster: RaftCluster, http: HttpClient) -> None:
        self.tell: Callable[[int, str], None] = lambda revision, member: None
        self.mended = 0
        self._store = store
        self._cluster = cluster
        self._http = http
        self._loop = asyncio.get_running_loop()
        self._thread = get_ident()
        self._missed: dict[bytes, float] = {}
        """When records may be requested again that no other member had."""
        self._copies: dict[bytes, bytes] = {}
        """Records that will be written in the next turn of the event loop."""
        store.backend.mend = self.mend

    def mend(self, rev: bytes) -> bytes:
        """Return the correct record of a revision, and write it to the database. See `sums.Mend`.

        Raises BackendError if the record is needed for applying an entry, and the others did not
        respond.
        """
        if rev in self._copies:
            return self._copies[rev]
        others, is_here = self._cluster.others(), get_ident() == self._thread
        applying = is_here and self._store.applying
        if not others and is_here and self._store.writing:
            # The change does not depend on this record, only the response does.
            self._store.is_incomplete = True
            return b""
        if not others or time.monotonic() < self._missed.get(rev, 0.0):
            raise DamagedRecord
        patience = APPLYING_PATIENCE if applying else 0.0
        copy = fetch_copy(self._http, self._cluster, rev, patience)
        if copy.record is None:
            raise self._lost(rev, copy, applying=applying)
        lg.warn("replaced a damaged record", revision=main_of(rev), copied_from=copy.member)
        self.mended += 1
        self._copies[rev] = copy.record
        # Not now, because the caller may be in the middle of a scan, which would miss the record.
        was_lost = is_here and not self._store.backend.has_revision(rev)
        self._loop.call_soon_threadsafe(self._write, rev, copy.member, was_lost)
        return copy.record

    def _lost(self, rev: bytes, copy: Copy, *, applying: bool) -> Exception:
        """Return the error for a record that no other member has sent."""
        if copy.is_unknown:
            # It must be something else that the damage has made of another record.
            self._loop.call_soon_threadsafe(
                self._store.backend.broken, f"it has a revision {rev.hex()}, and others do not"
            )
        if applying:
            return BackendError(
                f"revision {main_of(rev)} is damaged on this member's disk, and no other member has"
                " sent a copy"
            )
        if len(self._missed) >= MAX_MISSED:
            self._missed.clear()
        self._missed[rev] = time.monotonic() + AGAIN
        return DamagedRecord()

    def _write(self, rev: bytes, member: str, was_lost: bool) -> None:
        self.tell(main_of(rev), member)
        record = self._copies.pop(rev, None)
        # A compaction may have deleted the record in the meantime.
        if record and (was_lost or self._store.backend.has_revision(rev)):
            self._store.backend.put(Bucket.KEY, rev, record)

    # The other side

    def answer(self, request: HttpRequest) -> HttpResponse:
        """Send a record to another member, with its checksum."""
        try:
            rev = RevKey(bytes.fromhex(request.path.removeprefix(PATH)))
        except ValueError:
            return text_response(400, "not a revision")
        backend = self._store.backend
        record = backend.intact_revision(rev)
        if record is None:
            # What was compacted here may still exist there.
            is_known = backend.has_revision(rev) or not self._store.covers(main_of(rev))
            return text_response(503 if is_known else NOT_FOUND, "this member has no intact copy")
        [(_, stored)] = with_sums([(rev, record)])
        return HttpResponse(200, stored, [("Content-Type", "application/octet-stream")])
