"""A harness that runs the applier on a real store, without an event loop. Tests supply the log."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from harness.backend_helpers import observe_backend
from harness.compaction_runner import run_compaction_sync
from harness.flatten_chunks import flatten_chunks
from harness.lessor_helpers import list_lease_keys
from harness.store_steps import (
    list_records,
)
from kvorum._common import errors
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.scheduler import FairScheduler
from kvorum._common.types import Index, MemberID, Revision, Term
from kvorum._member.alarm import AlarmStore
from kvorum._member.auth import AuthStore, SimpleTokenProvider
from kvorum._member.backend.bucket import INDEX_OWNER_KEY
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.apply.auth_applier import AuthApplier
from kvorum._member.server.apply.meta_bucket import read_consistent_index, write_consistent_index
from kvorum._member.server.apply.state_machine import StateMachine
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import Proposer, send_error
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.kv.validate import validate_request
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._member.server.responses.latency_metrics import WriteLatencyRecorder
from kvorum._member.server.responses.responder import Responder
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import membershippb
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_tag
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller, StoreFixture
from tests.unit.member.server.kv_model import SAMPLE_KEYS

LOCAL_ID = MemberID(0xAB)
CLUSTER_ID = 7
BUCKET_NAMES = (
    *("key", "meta", "lease", "alarm", "cluster", "members", "members_removed"),
    *("auth", "authUsers", "authRoles"),
)

REQUEST_KINDS = {
    pb.PutRequest: "put",
    pb.DeleteRangeRequest: "delete_range",
    pb.TxnRequest: "txn",
    pb.CompactionRequest: "compaction",
    pb.LeaseGrantRequest: "lease_grant",
    pb.LeaseRevokeRequest: "lease_revoke",
    pb.LeaseCheckpointRequest: "lease_checkpoint",
    pb.AlarmRequest: "alarm",
    membershippb.ClusterVersionSetRequest: "cluster_version_set",
    membershippb.ClusterMemberAttrSetRequest: "cluster_member_attr_set",
    membershippb.DowngradeInfoSetRequest: "downgrade_info_set",
}


class ApplierHarness:
    """One member's state machine and storage.

    ``now`` sets the member's clock, which must not affect the replicated state.
    """

    def __init__(self, directory: Path, *, quota: int = -1, now: float = 0.0) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.state = StoreFixture(directory)
        self.alarms = AlarmStore(self.state.backend)
        self.alarms.restore()
        self.cluster = RaftCluster(CLUSTER_ID, LOCAL_ID, self.state.backend)
        self.cluster.restore()
        self.quota = BackendQuota(self.state.backend, quota)
        self.header = ResponseHeaderEncoder(CLUSTER_ID, LOCAL_ID)
        self.header.set_term(Term(2))
        self.proposer = Proposer(
            RequestIdGenerator(LOCAL_ID, 0), max_request_bytes=1 << 20, clock=lambda: 0.0
        )
        self.batches: list[AppliedBatch] = []
        self.nospace_alarm_count = 0
        self.clock = now
        self.auth = AuthStore(self.state.backend, str.encode)
        self.auth.restore()
        self.tokens = SimpleTokenProvider(ttl=300)
        self.state_machine = StateMachine(
            store=self.state.store,
            lessor=self.state.lessor,
            alarms=self.alarms,
            cluster=self.cluster,
            quota=self.quota,
            users=AuthApplier(
                self.auth,
                self.tokens,
                get_applied_index=lambda: self.applier.index,
                clock=lambda: self.clock,
                on_auth_toggled=lambda: self.applier.refresh_auth_state(),
                accepts_token=lambda user, prefix: True,
            ),
            permissions=PermissionChecker(self.auth, self.state.store, self.state.lessor.has_lease),
        )
        self.applier = Applier(
            self.state_machine, self.cluster, store=self.state.store, proposer=self.proposer
        )
        self._scheduled: list[Callable[[], None]] = []
        self.responder = Responder(
            self.proposer,
            self.header,
            latency=WriteLatencyRecorder(MemberMetricGroups().server, lambda: 0.0),
            long_reads=ChunkedReadScheduler(
                self.state.store,
                self.header,
                FairScheduler(Mock(call_soon=self._scheduled.append)),
                lambda _, done: done(False),
            ),
            reject_no_space=self._reject_with_nospace,
            is_catching_up=lambda index: False,
            report_error=self._fail_test,
        )
        self.applier.index, self.applier.term = read_consistent_index(self.state.backend)
        observe_backend(self.state.backend, before_commit=self._before_commit)

    def _before_commit(self) -> None:
        if self.applier.index:
            write_consistent_index(self.state.backend, self.applier.index, self.applier.term)

    def _reject_with_nospace(self, caller: Any) -> None:
        self.nospace_alarm_count += 1
        send_error(caller, errors.NoSpace)

    def _fail_test(self, context: str, error: BaseException) -> None:
        raise AssertionError(context) from error

    # Test helpers

    def apply(self, entries: Iterable[Entry]) -> AppliedBatch:
        """Apply entries and respond to the waiting callers. Return the last batch."""
        remaining = list(entries)
        while True:
            batch = self.applier.apply(remaining, fake_apply_conf_change)
            self.state.lessor.on_batch_applied(self.clock)
            self.responder.on_applied(batch)
            while self._scheduled:  # on a busy machine, a response may not be read at once
                self._scheduled.pop()()
            self.batches.append(batch)
            remaining = [entry for entry in remaining if entry.index > batch.index]
            if not remaining or batch.blocked_by is not None:
                return batch

    def take_entries(self) -> list[Entry]:
        """Take the proposed entries and assign each an index and a term, as Raft would."""
        entries = self.proposer.take_batch()
        for index, entry in enumerate(entries, self.applier.index + 1):
            entry.index, entry.term = Index(index), Term(2)
        return entries

    def propose(self, request: Any) -> RecordingCaller:
        caller = RecordingCaller()
        kind = REQUEST_KINDS[type(request)]
        payload: Any = from_message(request) if kind == "txn" else request
        self.proposer.propose(kind, payload, caller)
        return caller

    def propose_and_apply(self, request: Any) -> RecordingCaller:
        caller = self.propose(request)
        self.apply(self.take_entries())
        return caller

    def run_pending_compactions(self) -> None:
        """Run the pending compactions, which a real member does in the background."""
        store = self.state.store
        while store.compactions:
            run_compaction_sync(store.compactions.popleft())

    def dump_database(self) -> dict[str, list[tuple[bytes, bytes]]]:
        """Commit the backend and return the contents of every bucket."""
        backend = self.state.backend
        backend.commit_now()
        return {
            bucket: [
                item for item in backend.range(bucket, b"", None) if item[0] != INDEX_OWNER_KEY
            ]
            for bucket in BUCKET_NAMES
        }

    def dump_memory_state(self) -> tuple[object, ...]:
        """Return the in-memory state as a tuple, so that tests can compare it between members."""
        state, lessor = self.state, self.state.lessor
        leases = [
            (lease, list_lease_keys(state.store, lease))
            for lease in sorted(flatten_chunks(lessor.iter_id_batches(2)))
        ]
        alarms = [(alarm.memberID, alarm.alarm) for alarm in self.alarms.get()]
        members = self.cluster.sorted_members()
        pairs = list_records(state.store, b"\0", b"\0")
        return state.store.rev, state.store.compact_rev, pairs, leases, alarms, members

    def crash_and_restart(self, directory: Path) -> ApplierHarness:
        """Simulate a crash: start a new harness from a copy of the files on disk."""
        shutil.copytree(self.directory, directory)
        return ApplierHarness(directory, now=self.clock + 1000.0)

    def close(self) -> None:
        self.state.backend.close()


def fake_apply_conf_change(change: ConfChange) -> ConfState:
    return ConfState((change.node_id,) if change.node_id else ())


def make_bootstrap_entry() -> Entry:
    change = ConfChange(
        node_id=LOCAL_ID, context=ClusterMember(LOCAL_ID, ("http://p",), "me").to_json()
    )
    return Entry(Term(1), Index(1), *encode_conf_change(change))


def strip_local_proposals(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries as other members would receive them, without the proposal objects that the
    proposing member attaches."""
    return [Entry(e.term, e.index, e.type, e.data) for e in entries]


def generate_random_log(seed: int, length: int) -> list[Entry]:
    """Generate a random log for a single-member cluster, with a mix of all the request types in
    `REQUEST_KINDS`."""
    rng = random.Random(seed)
    harness = ApplierHarness.__new__(ApplierHarness)
    harness.proposer = Proposer(
        RequestIdGenerator(LOCAL_ID, 0), max_request_bytes=1 << 20, clock=lambda: 0.0
    )
    log = [make_bootstrap_entry(), Entry(Term(2), Index(2), EntryType.NORMAL, b"")]
    while len(log) < length:
        harness.propose(generate_random_write(rng, Revision(len(log) // 2)))
        (entry,) = harness.proposer.take_batch()
        log.append(Entry(Term(2), Index(len(log) + 1), EntryType.NORMAL, entry.data))
    return log


def generate_random_write(rng: random.Random, compact_revision: Revision) -> Any:
    kind = rng.choice(["put"] * 8 + ["delete", "txn", "txn", "grant", "revoke", "other"])
    key, lease = rng.choice(SAMPLE_KEYS), rng.choice([0, 0, 0, 1, 2, 3])
    if kind == "put":
        value = bytes(rng.randrange(256) for _ in range(rng.randrange(20)))
        return pb.PutRequest(key=key, value=value, lease=lease, prev_kv=rng.random() < 0.2)
    if kind == "delete":
        return pb.DeleteRangeRequest(key=key, range_end=rng.choice([b"", *SAMPLE_KEYS]))
    if kind == "txn":
        return generate_random_txn(rng)
    if kind == "grant":
        return pb.LeaseGrantRequest(ID=lease or 1, TTL=rng.randrange(1, 100))
    if kind == "revoke":
        return pb.LeaseRevokeRequest(ID=lease or 1)
    return generate_maintenance_request(rng, compact_revision)


def generate_random_txn(rng: random.Random) -> pb.TxnRequest:
    while True:
        request = pb.TxnRequest(
            compare=[pb.Compare(key=rng.choice(SAMPLE_KEYS), target=pb.Compare.MOD, result=2)],
            success=[generate_random_op(rng) for _ in range(3)],
            failure=[generate_random_op(rng) for _ in range(3)],
        )
        request.compare[0].mod_revision = rng.randrange(200)
        try:
            validate_request(from_message(request), 128)
        except errors.EtcdError:
            continue
        return request


def generate_random_op(rng: random.Random) -> pb.RequestOp:
    key = rng.choice(SAMPLE_KEYS)
    if rng.random() < 0.3:
        return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=b"txn", lease=rng.randrange(3)))


def generate_maintenance_request(rng: random.Random, compact_revision: Revision) -> Any:
    return rng.choice(
        [
            pb.CompactionRequest(revision=compact_revision),
            pb.LeaseCheckpointRequest(checkpoints=[pb.LeaseCheckpoint(ID=1, remaining_TTL=5)]),
            pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=LOCAL_ID, alarm=pb.NOSPACE),
            pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=LOCAL_ID, alarm=pb.NOSPACE),
            pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=LOCAL_ID, alarm=pb.NOSPACE),
            membershippb.ClusterVersionSetRequest(ver="3.7.0"),
            membershippb.ClusterMemberAttrSetRequest(
                member_ID=LOCAL_ID,
                member_attributes=membershippb.Attributes(name="me", client_urls=["http://c"]),
            ),
            membershippb.DowngradeInfoSetRequest(enabled=True, ver="3.6.0"),
        ]
    )


def encode_v2_request(
    path: str, value: str, method: str = "PUT", request_id: int = 0x1234
) -> bytes:
    """Encode a v2 request. Like etcd, write all 17 fields, even though most of them are empty."""
    out = encode_tag(1, 0) + encode_varint(request_id)
    for number, text in ((2, method), (3, path), (4, value)):
        out += encode_delimited(number, text.encode())
    out += b"\x28\x00" + encode_delimited(6, b"") + b"\x38\x00" + b"\x48\x00\x50\x00\x58\x00"
    return out + b"".join(encode_tag(number, 0) + b"\0" for number in (12, 13, 14, 15, 16))
