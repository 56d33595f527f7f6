"""Generates random cluster histories with a known state at each revision, and backs them up."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvorum._common.types import KeyValuePair, LeaseID
from kvorum._member.backend import Bucket
from kvorum._member.lease.record_codec import encode_record, encode_record_key
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._member.mvcc.revision import encode_rev_key, encode_tombstone_key, main_revision
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.increment_codec import (
    ChangeBatch,
    compute_revision_crc,
    write_increment,
)
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._wire.pb import backuppb as pb
from kvorum._wire.pb import mvccpb

START_TIME: Final = 1_700_000_000
"""The Unix time at which a history starts. Revision N is written N seconds later."""
KEYS: Final = [f"{prefix}{name}".encode() for prefix in ("a/", "b/") for name in range(6)]


class SyntheticHistory:
    """A random sequence of writes to a cluster.

    `states` and `leases` hold the live records and the leases, indexed by revision. Every change to
    the leases coincides with a write.
    """

    def __init__(self, seed: int, revisions: int = 60, cluster: int = 0xC1) -> None:
        self.cluster = cluster
        self.timeline = generate_timeline_name(START_TIME)
        self.items: list[KeyValuePair] = []
        self.lease_changes: list[pb.LeaseChange] = []
        self.states: list[dict[bytes, bytes]] = [{}, {}]
        self.leases: list[dict[bytes, bytes]] = [{}, {}]
        self.continue_with(seed, revisions)

    def continue_with(self, seed: int, revisions: int) -> None:
        """Add writes up to a revision, which another writer backs up."""
        self._rng, self.writer = random.Random(seed), f"{seed % (1 << 32):08x}"
        for revision in range(self.last_revision + 1, revisions + 1):
            self.states.append(dict(self.states[-1]))
            self.leases.append(dict(self.leases[-1]))
            self._generate_revision(revision)

    @property
    def last_revision(self) -> int:
        return len(self.states) - 1

    def _generate_revision(self, revision: int) -> None:
        rng, state, leases = self._rng, self.states[-1], self.leases[-1]
        if rng.random() < 0.2:
            self._record_lease_change(revision, rng.randrange(1, 1 << 62), 60)
        if len(leases) > 3:
            self._record_lease_change(revision, int.from_bytes(next(iter(leases)), "big"), 0)
        for sub, key in enumerate(rng.sample(KEYS, rng.randrange(1, 4))):
            if key in state and rng.random() < 0.3:
                del state[key]
                self.items.append((encode_tombstone_key(revision, sub), encode_tombstone(key)))
                continue
            previous = mvccpb.KeyValue.FromString(state.get(key, b""))
            lease_id = int.from_bytes(rng.choice([*leases, b""]), "big")
            value = rng.randbytes(rng.choice((0, 5, 3000)))
            created = previous.create_revision or revision
            record = encode_key_value(key, created, revision, previous.version + 1, value, lease_id)
            state[key] = record
            self.items.append((encode_rev_key(revision, sub), record))

    def _record_lease_change(self, revision: int, id: int, ttl: int) -> None:
        self.lease_changes.append(pb.LeaseChange(revision=revision, id=id, ttl=ttl))
        if ttl:
            self.leases[-1][encode_record_key(LeaseID(id))] = encode_record(LeaseID(id), ttl, 0)
        else:
            del self.leases[-1][encode_record_key(LeaseID(id))]

    def get_items_between(self, after: int, last: int) -> list[KeyValuePair]:
        return [item for item in self.items if after < main_revision(item[0]) <= last]

    async def save_full_backup(
        self, archive: Archive, directory: Path, revision: int
    ) -> BackupObject:
        """Save a full backup at `revision`, in the format of `etcdctl snapshot save`."""
        db_path = directory / "plain"
        buckets: dict[bytes, list[list[KeyValuePair]]] = {
            bucket.encode(): [] for bucket in sorted(Bucket)
        }
        buckets[b"key"] = [self.get_items_between(0, revision)]
        buckets[b"lease"] = [sorted(self.leases[revision].items())]
        buckets[b"meta"] = [[(b"consistent_index", bytes(7) + b"\7"), (b"term", bytes(7) + b"\2")]]
        write_bolt_file(db_path, buckets)
        data = db_path.read_bytes()
        db_path.unlink()
        with open_compressed_writer(directory / "full") as file:
            file.write(data + hashlib.sha256(data).digest())
        kind, time = BackupObjectKind.FULL, START_TIME + revision
        backup = BackupObject(self.cluster, self.timeline, kind, revision, time, writer=self.writer)
        return await archive.upload_and_verify(backup, directory / "full")

    async def save_incremental_backup(
        self, archive: Archive, directory: Path, after: int, last: int
    ) -> BackupObject:
        times = [
            pb.Writing(revision=revision, time=1000 * (START_TIME + revision))
            for revision in range(after + 1, last + 1)
        ]
        leases = [change for change in self.lease_changes if after < change.revision <= last]
        items = [self.get_items_between(after, last)]
        crc = compute_revision_crc(*self.get_items_between(last - 1, last)[0])
        batch = ChangeBatch(after, last, crc, items, times, leases)
        write_increment(directory / "changes", self.cluster, batch)
        kind, time = BackupObjectKind.CHANGES, START_TIME + last
        backup = BackupObject(
            self.cluster, self.timeline, kind, last, time, after, crc, self.writer
        )
        return await archive.upload_and_verify(backup._replace(sequence=1), directory / "changes")

    async def save_backups(
        self, archive: Archive, directory: Path, full_revisions: Iterable[int], step: int
    ) -> None:
        """Save full backups at `full_revisions`, and an incremental backup every `step`
        revisions."""
        first = min(full_revisions)
        for revision in full_revisions:
            await self.save_full_backup(archive, directory, revision)
        for after in range(first, self.last_revision, step):
            await self.save_incremental_backup(
                archive, directory, after, min(after + step, self.last_revision)
            )
