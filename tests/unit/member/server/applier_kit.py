"""An applier on a real state, without a loop: the log is a list in the test's hands."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import membershippb
from kvorum.common.pb.wire import delimited, tag, varint
from kvorum.common.telemetry import Telemetry
from kvorum.common.types import Index, MemberID, Revision, Term
from kvorum.member.alarm import AlarmStore
from kvorum.member.auth import AuthStore, SimpleTokens
from kvorum.member.backend.bucket import INDEX_OWNER
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.raft.codec import encode_conf_change
from kvorum.member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum.member.server.apply.answers import Answers
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.apply.entries import StateMachine
from kvorum.member.server.apply.meta import read_applied, write_applied
from kvorum.member.server.apply.users import UserEntries
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import Proposer, fail
from kvorum.member.server.consensus.request import RequestIds
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.longreads import LongReads
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.permissions import Permissions
from kvorum.member.server.kv.quota import Quota
from kvorum.member.server.kv.times import WriteTimes
from kvorum.member.server.kv.validate import check_txn
from tests.harness.compacting import carry_out
from tests.harness.parts import flat
from tests.unit.member.server.naive_kv import KEYS
from tests.unit.member.server.server_kit import Caller, State

ME = MemberID(0xAB)
CLUSTER = 7
BUCKETS = (
    *("key", "meta", "lease", "alarm", "cluster", "members", "members_removed"),
    *("auth", "authUsers", "authRoles"),
)

KINDS = {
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


class Bench:
    """One member's state; ``now`` is its clock, which the state must not depend on."""

    def __init__(self, folder: Path, *, quota: int = -1, now: float = 0.0) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.state = State(folder)
        self.alarms = AlarmStore(self.state.backend)
        self.alarms.restore()
        self.cluster = RaftCluster(CLUSTER, ME, self.state.backend)
        self.cluster.restore()
        self.quota = Quota(self.state.backend, quota)
        self.header = HeaderWriter(CLUSTER, ME)
        self.header.set_term(Term(2))
        self.proposer = Proposer(RequestIds(ME, 0), max_request_bytes=1 << 20, clock=lambda: 0.0)
        self.batches: list[Applied] = []
        self.no_space_raised = 0
        self.clock = now
        self.auth = AuthStore(self.state.backend, str.encode)
        self.auth.restore()
        self.tokens = SimpleTokens(ttl=300)
        self.machine = StateMachine(
            store=self.state.store,
            lessor=self.state.lessor,
            alarms=self.alarms,
            cluster=self.cluster,
            quota=self.quota,
            users=UserEntries(
                self.auth,
                self.tokens,
                applied=lambda: self.applier.index,
                clock=lambda: self.clock,
                checking_changed=lambda: self.applier.follow_users(),
            ),
            permissions=Permissions(self.auth, self.state.lessor),
        )
        self.applier = Applier(
            self.machine, self.cluster, store=self.state.store, proposer=self.proposer
        )
        self.answers = Answers(
            self.proposer,
            self.header,
            times=WriteTimes(Telemetry().server, lambda: 0.0),
            long_reads=LongReads(self.state.store, self.header, loop=None),  # type: ignore[arg-type]
            refuse_for_space=self._refuse_for_space,
            report=self._report,
        )
        self.applier.index, self.applier.term = read_applied(self.state.backend)
        self.state.backend.pre_commit = self._before_commit

    def _before_commit(self) -> None:
        if self.applier.index:
            write_applied(self.state.backend, self.applier.index, self.applier.term)

    def _refuse_for_space(self, caller: Any) -> None:
        self.no_space_raised += 1
        fail(caller, errors.NoSpace)

    def _report(self, served: str, error: BaseException) -> None:
        raise AssertionError(served) from error

    # What tests do

    def apply(self, entries: Iterable[Entry]) -> Applied:
        """Apply a batch, and answer who waits for it."""
        batch = self.applier.apply(list(entries), change_conf)
        self.state.lessor.settle(self.clock)
        self.answers.applied(batch)
        self.batches.append(batch)
        return batch

    def entries(self) -> list[Entry]:
        """The next batch, as consensus hands it out."""
        entries = self.proposer.take_batch()
        for place, entry in enumerate(entries, self.applier.index + 1):
            entry.index, entry.term = Index(place), Term(2)
        return entries

    def propose(self, request: Any) -> Caller:
        caller = Caller()
        kind = KINDS[type(request)]
        carried: Any = take_apart(request) if kind == "txn" else request
        self.proposer.propose(kind, carried, caller)
        return caller

    def carry_out(self, request: Any) -> Caller:
        caller = self.propose(request)
        self.apply(self.entries())
        return caller

    def compact_all(self) -> None:
        """What the background would do sooner or later."""
        store = self.state.store
        while store.compactions:
            carry_out(store.compactions.popleft())

    def content(self) -> dict[str, list[tuple[bytes, bytes]]]:
        """Everything the database holds, once all is in it."""
        backend = self.state.backend
        backend.commit_now()
        return {
            bucket: [item for item in backend.range(bucket, b"", None) if item[0] != INDEX_OWNER]
            for bucket in BUCKETS
        }

    def picture(self) -> tuple[object, ...]:
        """The state in memory."""
        state, lessor = self.state, self.state.lessor
        leases = [(lease, flat(lessor.keys(lease, 2))) for lease in sorted(flat(lessor.leases(2)))]
        alarms = [(alarm.memberID, alarm.alarm) for alarm in self.alarms.get()]
        members = self.cluster.sorted()
        pairs = state.store.range_kvs(b"\0", b"\0").kvs
        return state.store.rev, state.store.compact_rev, pairs, leases, alarms, members

    def crash(self, folder: Path) -> Bench:
        """Another start, from what was on disk."""
        shutil.copytree(self.folder, folder)
        return Bench(folder, now=self.clock + 1000.0)

    def close(self) -> None:
        self.state.backend.close()


def change_conf(change: ConfChange) -> ConfState:
    return ConfState((change.node_id,) if change.node_id else ())


def first_entry() -> Entry:
    change = ConfChange(node_id=ME, context=ClusterMember(ME, ("http://p",), "me").to_json())
    return Entry(Term(1), Index(1), *encode_conf_change(change))


def as_from_the_log(entries: Iterable[Entry]) -> list[Entry]:
    """The same entries, without what rides along on the member that proposed them."""
    return [Entry(e.term, e.index, e.type, e.data) for e in entries]


def story(seed: int, length: int) -> list[Entry]:
    """A log by chance, with everything in it that a log of one member has."""
    chance = random.Random(seed)
    maker = Bench.__new__(Bench)
    maker.proposer = Proposer(RequestIds(ME, 0), max_request_bytes=1 << 20, clock=lambda: 0.0)
    log = [first_entry(), Entry(Term(2), Index(2), EntryType.NORMAL, b"")]
    while len(log) < length:
        maker.propose(any_write(chance, Revision(len(log) // 2)))
        (entry,) = maker.proposer.take_batch()
        log.append(Entry(Term(2), Index(len(log) + 1), EntryType.NORMAL, entry.data))
    return log


def any_write(chance: random.Random, about: Revision) -> Any:
    kind = chance.choice(["put"] * 8 + ["delete", "txn", "txn", "grant", "revoke", "other"])
    key, lease = chance.choice(KEYS), chance.choice([0, 0, 0, 1, 2, 3])
    if kind == "put":
        value = bytes(chance.randrange(256) for _ in range(chance.randrange(20)))
        return pb.PutRequest(key=key, value=value, lease=lease, prev_kv=chance.random() < 0.2)
    if kind == "delete":
        return pb.DeleteRangeRequest(key=key, range_end=chance.choice([b"", *KEYS]))
    if kind == "txn":
        return any_txn(chance)
    if kind == "grant":
        return pb.LeaseGrantRequest(ID=lease or 1, TTL=chance.randrange(1, 100))
    if kind == "revoke":
        return pb.LeaseRevokeRequest(ID=lease or 1)
    return any_other(chance, about)


def any_txn(chance: random.Random) -> pb.TxnRequest:
    while True:
        request = pb.TxnRequest(
            compare=[pb.Compare(key=chance.choice(KEYS), target=pb.Compare.MOD, result=2)],
            success=[any_op(chance) for _ in range(3)],
            failure=[any_op(chance) for _ in range(3)],
        )
        request.compare[0].mod_revision = chance.randrange(200)
        try:
            check_txn(take_apart(request), 128)
        except errors.EtcdError:
            continue
        return request


def any_op(chance: random.Random) -> pb.RequestOp:
    key = chance.choice(KEYS)
    if chance.random() < 0.3:
        return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=b"txn", lease=chance.randrange(3)))


def any_other(chance: random.Random, about: Revision) -> Any:
    return chance.choice(
        [
            pb.CompactionRequest(revision=about),
            pb.LeaseCheckpointRequest(checkpoints=[pb.LeaseCheckpoint(ID=1, remaining_TTL=5)]),
            pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=ME, alarm=pb.NOSPACE),
            pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=ME, alarm=pb.NOSPACE),
            pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=ME, alarm=pb.NOSPACE),
            membershippb.ClusterVersionSetRequest(ver="3.7.0"),
            membershippb.ClusterMemberAttrSetRequest(
                member_ID=ME,
                member_attributes=membershippb.Attributes(name="me", client_urls=["http://c"]),
            ),
            membershippb.DowngradeInfoSetRequest(enabled=True, ver="3.6.0"),
        ]
    )


def v2(path: str, value: str, method: str = "PUT", request_id: int = 0x1234) -> bytes:
    """Encode a v2 request as etcd does: all seventeen fields, most of them empty."""
    out = tag(1, 0) + varint(request_id)
    for number, text in ((2, method), (3, path), (4, value)):
        out += delimited(number, text.encode())
    out += b"\x28\x00" + delimited(6, b"") + b"\x38\x00" + b"\x48\x00\x50\x00\x58\x00"
    return out + b"".join(tag(number, 0) + b"\0" for number in (12, 13, 14, 15, 16))
