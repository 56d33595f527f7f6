"""Members that run the real backup service on a model of the database, without Raft or a server."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import shutil
from collections.abc import Iterator, Mapping
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from kvorum._common.errors import Compacted
from kvorum._common.types import KeyValuePair
from kvorum._member.backend import Bucket
from kvorum._member.ipc import to_server
from kvorum._member.mvcc.kv_codec import decode_key, encode_key_value, encode_tombstone
from kvorum._member.mvcc.offline_reader import hash_at_revision
from kvorum._member.mvcc.revision import (
    REV_KEY_LEN,
    SCHEDULED_COMPACT_KEY,
    encode_rev_key,
    encode_tombstone_key,
    main_revision,
)
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.protection import DEFAULT_RETENTION, NOT_ENCRYPTED, ProtectionFlags
from kvorum._operations.sidecar.backup.service import MemberBackupService
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb import mvccpb
from tests.integration.operations.backup.hostile_store import VirtualTimeLoop

URL: Final = "s3://bucket/prod"
FULL_INTERVAL_SECONDS: Final = 400
RUNNING_MEMBER: Final = ContextVar["ModelMember"]("member")
"""The member that the current task belongs to."""


class Database:
    """One line of history. It is also the view and the store that a sidecar reads."""

    def __init__(
        self, revision: int = 1, state: Mapping[bytes, bytes] = {}, auth_revision: int = 0
    ) -> None:
        self.rev = revision
        self.records: list[KeyValuePair] = sorted(
            (encode_rev_key(mvccpb.KeyValue.FromString(record).mod_revision), record)
            for record in state.values()
        )
        self.states = {revision: dict(state)}
        """The live records, by revision."""
        self.auth_revisions = {revision: auth_revision}
        """The version of the users that was known to be backed up when each revision was written.
        Around a takeover, a revision may be restored with older users than it had."""
        self.auth_revision = self.saved_auth_revision = auth_revision
        self.compacted = revision if revision > 1 else 0

    @property
    def state(self) -> dict[bytes, bytes]:
        return self.states[self.rev]

    def copy(self) -> Database:
        other = copy.copy(self)
        other.records, other.states = self.records[:], dict(self.states)
        other.auth_revisions = dict(self.auth_revisions)
        return other

    def write(self, key: bytes, value: bytes | None) -> None:
        state, revision = dict(self.state), self.rev + 1
        if value is None and state.pop(key, None):
            self.records.append((encode_tombstone_key(revision, 0), encode_tombstone(key)))
        else:
            state[key] = encode_key_value(key, revision, revision, 1, value or b"", 0)
            self.records.append((encode_rev_key(revision), state[key]))
        self.rev, self.states[revision] = revision, state
        self.auth_revisions[revision] = self.saved_auth_revision

    def compact(self, revision: int) -> None:
        self.compacted = revision = max(revision, self.compacted, 1)
        self.records = [
            (rev, record)
            for rev, record in self.records
            if main_revision(rev) >= revision
            or (len(rev) == REV_KEY_LEN and self.states[revision].get(decode_key(record)) == record)
        ]

    def items(self, bucket: str) -> list[KeyValuePair]:
        version = self.auth_revision.to_bytes(8)
        meta = [(b"consistent_index", bytes(7) + b"\7"), (b"term", bytes(7) + b"\2")]
        if self.compacted:
            meta.append((SCHEDULED_COMPACT_KEY, encode_rev_key(self.compacted)))
        buckets: dict[str, list[KeyValuePair]] = {
            Bucket.KEY: self.records,
            Bucket.META: sorted(meta),
            Bucket.AUTH: [(b"authRevision", version)],
            Bucket.AUTH_USERS: [(b"user", version)],
        }
        return buckets.get(bucket, [])

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return dict(self.items(bucket)).get(key)

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        if chunk := [item for item in self.items(bucket) if lo <= item[0] < (hi or b"\xff")]:
            yield chunk

    def history(self, first: int, last: int) -> list[tuple[bytes, None, bytes, None]]:
        return [
            (rev, None, record, None)
            for rev, record in self.records
            if first <= main_revision(rev) <= last
        ]


def write_full_backup(view: Database, revision: int, target: Path) -> None:
    plain = target.with_suffix(".plain")
    write_bolt_file(plain, {name.encode(): [view.items(name)] for name in sorted(Bucket)})
    data = plain.read_bytes()
    plain.unlink()
    with open_compressed_writer(target) as file:
        file.write(data + hashlib.sha256(data).digest())


class ModelMember:
    """What the backup service needs of its sidecar. It is its own context, files and server."""

    def __init__(self, cluster: ModelCluster, member_id: int) -> None:
        self.context = self.files = self.server = self.peers = self.events = self.authors = self
        self.cluster_id, self.member_id = cluster.id, member_id
        self.loop, self.unix_time = cluster.loop, cluster.loop.unix_time
        self.directory = cluster.directory / f"m{member_id}"
        self.service: MemberBackupService | None = None
        self._cluster = cluster

    def configure(self) -> Any:
        cluster = self._cluster
        recipient, retention = cluster.flags
        self.config = SimpleNamespace(
            name=self.directory.name,
            data_dir=self.directory,
            member_dir=self.directory / "member",
            backup_to=URL,
            backup_full=cluster.full_interval,
            backup_keep=retention,
            backup_recipient=recipient,
            explicit=() if retention is None else ("backup-keep",),
            backup_signing_key=str(cluster.key_file or ""),
            model=cluster,
            chosen_recipient=cluster.recipient,
        )
        self.config.member_dir.mkdir(parents=True, exist_ok=True)
        return self.config

    def start(self) -> None:
        self.configure()
        insight: Any = self
        self.service, self.started_at = MemberBackupService(insight), self.unix_time()
        self._report_number, self._events = 0, list[Any]()
        RUNNING_MEMBER.set(self)
        self._tasks = [asyncio.create_task(self.service.run())]
        self._send_report()

    async def stop(self, *, is_planned: bool) -> None:
        service, self.service = self.service, None
        if service is None:
            return
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result
        self.service = service
        RUNNING_MEMBER.set(self)
        with suppress(TimeoutError):
            async with asyncio.timeout(7):
                if is_planned:
                    await service.store_final_backup(self._cluster.database.rev)
        self.service = None

    def observe_auth_change(self) -> None:
        if self.service is not None:
            revision = self._cluster.database.rev
            self._events.append(SimpleNamespace(kind="auth_", outcome=None, revision=revision))
            self._send_report()

    def _send_report(self) -> None:
        assert self.service is not None
        self._report_number += 1
        report: Any = SimpleNamespace(
            is_complete=True,
            sequence=self._report_number,
            revision=self._cluster.database.rev,
            put_bytes=0,
            leases=[],
            events=self._events,
        )
        self._events = []
        self.service.on_server_report(report)

    def build_report(self) -> pb.BackupReport:
        assert self.service is not None
        return self.service.build_report(self._get_status())

    def _get_status(self) -> Any:
        return SimpleNamespace(leader=1, is_leader=self._cluster.members[0] is self)

    # The parts of a sidecar

    @property
    def members(self) -> list[Any]:
        return [SimpleNamespace(id=member.member_id) for member in self._cluster.members]

    def get_member(self, member_id: int) -> Any:
        return SimpleNamespace(is_learner=False)

    async def fetch_status(self) -> Any:
        return self._get_status()

    async def query_all_peers(self, *_: object) -> list[Any]:
        return [
            SimpleNamespace(response=pb.BackupsResponse(reports=[member.build_report()]))
            for member in self._cluster.list_running()
            if member is not self
        ]

    async def refresh(self) -> Database:
        self.committed_revision = self._cluster.database.rev
        return self._cluster.database

    def open_view(self) -> Any:
        return nullcontext(self._cluster.database.copy())

    async def request(self, function: object, revision: int = 0) -> Any:
        database = self._cluster.database
        if function is to_server.HASHES:
            revision = revision or database.rev
            if not database.compacted <= revision <= database.rev:
                raise Compacted
            return [hash_at_revision(database, revision, database.compacted or -1)]
        return database.compacted if function is to_server.COMPACTED_REVISION else ""

    def iter_author_runs(self, first: int, last: int) -> list[Any]:
        return []

    def notify(self, *_: object) -> None:
        """Ignore the metrics."""

    def record(self, event: Any) -> None:
        print(f"{self.loop.time():7.1f} {self.config.name}: {event.text}")


class ModelCluster:
    """The first of the ``members`` is the leader."""

    def __init__(self, loop: VirtualTimeLoop, directory: Path, size: int, id: int) -> None:
        self.loop, self.directory, self.id = loop, directory, id
        self.flags = ProtectionFlags()
        self.recipient, self.retention = NOT_ENCRYPTED, DEFAULT_RETENTION
        """What the operator has last chosen for this line of history, with or without flags."""
        self.full_interval = FULL_INTERVAL_SECONDS
        self.database = Database()
        self.key_file: Path | None = None
        self.age_key = ""
        """The private key from the secret, if this is a cluster of ``embed.join``."""
        self.ancestors = set[int]()
        self.replaced_at: dict[int, float] = {}
        """When each ancestor got its successor."""
        self.members = [ModelMember(self, number) for number in range(1, size + 1)]

    def start(self) -> None:
        for member in self.members:
            member.start()

    async def stop(self, *, is_planned: bool) -> None:
        await asyncio.gather(*(member.stop(is_planned=is_planned) for member in self.members))

    def list_reports(self) -> list[pb.BackupReport]:
        return [member.build_report() for member in self.list_running()]

    @property
    def errors(self) -> str:
        return " ".join(error for report in self.list_reports() for error in report.errors)

    def list_running(self) -> list[ModelMember]:
        return [member for member in self.members if member.service is not None]

    def replace(self, member: ModelMember) -> ModelMember:
        shutil.rmtree(member.directory, ignore_errors=True)
        new = ModelMember(self, max(one.member_id for one in self.members) + 1)
        self.members[self.members.index(member)] = new
        return new
