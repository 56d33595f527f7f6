"""Made-up clusters, with all that they were at each revision, and archives of their backups."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvorum.common.pb import backuppb as pb
from kvorum.common.pb import mvccpb
from kvorum.common.types import Item, LeaseID
from kvorum.member.backend import Bucket
from kvorum.member.lease.records import encode_record, record_key
from kvorum.member.mvcc.kv import encode, encode_tombstone
from kvorum.member.mvcc.revision import main_of, rev_key, tombstone_key
from kvorum.member.snap.bolt_writer import write_buckets
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.increment import Taken, write_increment
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline
from kvorum.sidecar.backup.packing import packed

BEGAN: Final = 1_700_000_000
"""When revision 1 was written, in seconds since 1970. Each further one took a second."""
KEYS: Final = [f"{folder}{name}".encode() for folder in ("a/", "b/") for name in range(6)]


class History:
    """What a cluster has written. ``states`` and ``leases`` are its live records and its leases, by
    revision; without other requests, leases only change when something is written."""

    def __init__(self, seed: int, revisions: int = 60, cluster: int = 0xC1) -> None:
        self.cluster = cluster
        self.timeline = new_timeline(BEGAN)
        self.items: list[Item] = []
        self.changes: list[pb.LeaseChange] = []
        self.states: list[dict[bytes, bytes]] = [{}, {}]
        self.leases: list[dict[bytes, bytes]] = [{}, {}]
        self._chance = random.Random(seed)
        for revision in range(2, revisions + 1):
            self.states.append(dict(self.states[-1]))
            self.leases.append(dict(self.leases[-1]))
            self._write(revision)

    @property
    def last(self) -> int:
        return len(self.states) - 1

    def _write(self, revision: int) -> None:
        chance, state, leases = self._chance, self.states[-1], self.leases[-1]
        if chance.random() < 0.2:
            self._lease(revision, chance.randrange(1, 1 << 62), 60)
        if len(leases) > 3:
            self._lease(revision, int.from_bytes(next(iter(leases)), "big"), 0)
        for sub, key in enumerate(chance.sample(KEYS, chance.randrange(1, 4))):
            if key in state and chance.random() < 0.3:
                del state[key]
                self.items.append((tombstone_key(revision, sub), encode_tombstone(key)))
                continue
            before = mvccpb.KeyValue.FromString(state.get(key, b""))
            held = int.from_bytes(chance.choice([*leases, b""]), "big")
            value = chance.randbytes(chance.choice((0, 5, 3000)))
            created = before.create_revision or revision
            record = encode(key, created, revision, before.version + 1, value, held)
            state[key] = record
            self.items.append((rev_key(revision, sub), record))

    def _lease(self, revision: int, id: int, ttl: int) -> None:
        self.changes.append(pb.LeaseChange(revision=revision, id=id, ttl=ttl))
        if ttl:
            self.leases[-1][record_key(LeaseID(id))] = encode_record(LeaseID(id), ttl, 0)
        else:
            del self.leases[-1][record_key(LeaseID(id))]

    def between(self, after: int, last: int) -> list[Item]:
        return [item for item in self.items if after < main_of(item[0]) <= last]

    async def save_full(self, archive: Archive, folder: Path, revision: int) -> Backup:
        """Back up everything, as `etcdctl snapshot save` does."""
        plain = folder / "plain"
        buckets: dict[bytes, list[list[Item]]] = {bucket.encode(): [] for bucket in sorted(Bucket)}
        buckets[b"key"] = [self.between(0, revision)]
        buckets[b"lease"] = [sorted(self.leases[revision].items())]
        buckets[b"meta"] = [[(b"consistent_index", bytes(7) + b"\7"), (b"term", bytes(7) + b"\2")]]
        write_buckets(plain, buckets)
        data = plain.read_bytes()
        plain.unlink()
        with packed(folder / "full") as file:
            file.write(data + hashlib.sha256(data).digest())
        kind, time = BackupKind.FULL, BEGAN + revision
        backup = Backup(self.cluster, self.timeline, kind, revision, time)
        return await archive.save(backup, folder / "full")

    async def save_changes(self, archive: Archive, folder: Path, after: int, last: int) -> Backup:
        times = [
            pb.Writing(revision=revision, time=1000 * (BEGAN + revision))
            for revision in range(after + 1, last + 1)
        ]
        leases = [change for change in self.changes if after < change.revision <= last]
        items = [self.between(after, last)]
        write_increment(
            folder / "changes", self.cluster, Taken(after, last, 7, items, times, leases)
        )
        backup = Backup(
            self.cluster, self.timeline, BackupKind.CHANGES, last, BEGAN + last, after, 7
        )
        return await archive.save(backup, folder / "changes")

    async def save(self, archive: Archive, folder: Path, fulls: Iterable[int], step: int) -> None:
        """Full backups at these revisions, and changes every so many."""
        first = min(fulls)
        for revision in fulls:
            await self.save_full(archive, folder, revision)
        for after in range(first, self.last, step):
            await self.save_changes(archive, folder, after, min(after + step, self.last))
