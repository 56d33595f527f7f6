"""One run: a plan is carried out, everything heals, and what came of it is judged."""

from __future__ import annotations

import gc
import itertools
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol
from zlib import crc32

from kvorum.common.log import shared
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.mvcc.integrity import check_store, damaged_records
from kvorum.member.server.snapshots.snapshotter import SnapshotTaker
from kvorum.testing.watch_guarantees import Watch
from sim import verdicts, words
from sim.calls import Outcome
from sim.clients import RETRY, TIMEOUT, Caller, Compactor, KVClient, Records
from sim.cluster import Cluster
from sim.damage import Damage, roles_known_to
from sim.disk import PowerCut
from sim.doors import Door
from sim.leases import LeaseClient, judge
from sim.limits import TooLong, computing
from sim.member import Member
from sim.nemesis import Nemesis
from sim.operators import Membership, Mover
from sim.origins import set_up
from sim.plan import Plan, draw
from sim.process import Process
from sim.substitute import simulated
from sim.watchers import Watcher
from sim.world import World, with_loop, without_loop

HEALING: Final = 30.0
"""Seconds within which a healed cluster has to serve at every member, and agree."""
LAG: Final = 10.0
"""Seconds within which every member applies what another one has applied, however slow its disk."""
MOST_COMPUTING: Final = 300.0
"""Seconds of it for a run; they take one to three."""
LOOK_INTERVAL: Final = 0.005
SILENT: Final = 6


@dataclass(slots=True)
class Report:
    """What came of a seed."""

    seed: int
    wrong: list[str] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)
    events: int = 0
    operations: int = 0
    unknown: int = 0
    revision: int = 0
    seconds: float = 0.0
    fingerprint: int = 0

    @property
    def ok(self) -> bool:
        return not self.wrong


def run(
    seed: int,
    *,
    plan: Plan | None = None,
    listen: Callable[[str], None] | None = None,
    prepare: Callable[[Run], None] | None = None,
) -> Report:
    """Run a seed. ``listen`` gets each line of the trace, ``prepare`` the run before it begins."""
    began = time.process_time()
    world = World(seed)
    plan = plan or draw(seed)
    with _quiet(), _uncollected(), simulated(world, checks_index=bool(plan.damage)) as system:
        cluster = Cluster(world, system, plan)
        if listen is not None:
            cluster.listen = listen
        this = Run(cluster)
        if prepare is not None:
            prepare(this)
        report = this.report()
    del world, system, cluster, this
    with _unraisable():
        gc.collect()
    report.seconds = time.process_time() - began
    return report


class Actor(Protocol):
    """Somebody who does things until stopped."""

    stopped: bool

    def start(self) -> None: ...


class Run:
    """A cluster with its clients and its troubles."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.plan = cluster.plan
        self.records = Records()
        self._complaints = cluster.ledger.wrong
        values = map(b"v%d".__mod__, itertools.count(1))
        plan = self.plan
        self.clients = [
            KVClient(self._caller(f"c{n}"), plan, lambda: next(values)) for n in range(plan.clients)
        ]
        self.watchers = [self._watcher(n) for n in range(plan.watchers)]
        self.leases = [LeaseClient(self._caller(f"l{n}"), n) for n in range(plan.lease_clients)]
        self.compactor = Compactor(self._caller("compactor"), plan.compaction)
        self.mover = Mover(self._caller("mover"), plan.faults.transfer)
        self.operator = Membership(self._caller("operator"), plan.faults.membership)
        self.nemesis = Nemesis(cluster, plan)
        self.damage = Damage(cluster, plan.damage, plan.faults.damage) if plan.damage else None

    def _caller(self, name: str) -> Caller:
        return Caller(self.cluster, self.records, name, self.world.fork(name))

    def _watcher(self, number: int) -> Watcher:
        caller = self._caller(f"w{number}")
        if number == 0:
            return Watcher(caller, b"\0", b"\0", prev=False)
        key, end = caller.random.choice([(b"k00", b""), (b"k", b"l"), (b"lease", b"leasf")])
        return Watcher(caller, key, end, prev=caller.random.random() < 0.5)

    @property
    def wrong(self) -> list[str]:
        return self.cluster.ledger.wrong + self.world.failures

    def _is_wrong(self) -> bool:
        """Asked after every event."""
        return bool(self.world.failures or self._complaints)

    def report(self) -> Report:
        """Do all of it."""
        try:
            with computing(MOST_COMPUTING):
                for step in (self._live, self._heal, self._judge):
                    if not self.wrong:
                        step()
        except (Exception, TooLong, PowerCut):
            self._complain(f"the simulation itself failed:\n{traceback.format_exc()}")
        records = self.records
        return Report(
            self.plan.seed,
            list(self.wrong),
            self.cluster.lines,
            self.world.events,
            len(records.operations),
            records.unknown,
            records.revision,
            fingerprint=crc32("\n".join(self.cluster.lines).encode(), self.world.events),
        )

    def _live(self) -> None:
        """Clients and faults."""
        plan, world = self.plan, self.world
        set_up(self.cluster)
        world.run_until(15.0, lambda: bool(self.cluster.serving()) or self._is_wrong())
        actors: list[Actor] = [*self.clients, *self.watchers, *self.leases]
        for actor in actors:
            actor.start()
        if plan.compaction:
            self.compactor.start()
        if plan.faults.transfer:
            self.mover.start()
        if plan.faults.membership and plan.members > 1:
            self.operator.start()
        self.nemesis.start()
        if self.damage is not None and not self.wrong:
            self.damage.start()
        if plan.damage is not None and plan.damage.origin == "purged":
            self._purge_logs()
        world.run_until(world.now + plan.duration, self._is_wrong)

    def _purge_logs(self) -> None:
        """Keep only the newest segment, and much more often than members do by themselves."""
        for member in self.cluster.serving():
            assert member.server is not None
            self.world.after(0.0, _purge, member.server.upkeep.snapshots, process=member.process)
        # Each purge syncs, so a slow disk would never catch up.
        if not self.nemesis.stopped:
            self.world.after(0.5, self._purge_logs)

    # The end

    def _has_refused(self) -> bool:
        """Whether a single member has lost data that no other member can replace. It must not
        serve, so the run can only be judged up to here."""
        members = self.cluster.members
        return len(members) == 1 and (
            bool(members[0].refusal) or self._has_lost_records(members[0])
        )

    def _has_lost_records(self, member: Member) -> bool:
        return (
            member.serves
            and member.server is not None
            and bool(member.server.state.records.damaged)
        )

    def _heal(self) -> None:
        """No more faults: all members are started, everybody hears everybody."""
        self.nemesis.stopped = self.operator.stopped = self.mover.stopped = True
        self.compactor.stopped = True
        if self.damage is not None:
            self.damage.stopped = True
        cluster = self.cluster
        cluster.trace("healing")
        cluster.network.heal()
        cluster.network.weather.loss = cluster.network.weather.repeats = 0.0
        cluster.clients.cut_off.clear()
        for member in cluster.members:
            member.disk.slowness = 1.0
            member.disk.fail_after(None)
            if member.alive and member.process is not None:
                member.process.resume()
            cluster.restart(member)
        self._wait(lambda: self._has_refused() or (self._is_healed() and self._is_repaired()))
        if self._has_refused():
            self._finish_requests()
            return
        if not self._is_healed() or not self._is_repaired():
            self._complain(f"no recovery {HEALING} s after all has healed: {self._where()}")
        self._check_lag()
        self._shut_one_in()
        served = self._serves_everybody()
        self._wait(served)
        if not served():
            self._complain(f"not everybody takes a write within {HEALING} s: {self._where()}")
        actors: list[Actor] = [*self.clients, *self.leases]
        for actor in actors:
            actor.stopped = True
        for watcher in self.watchers:
            watcher.settle()
        self._wait(self._is_calm)
        if not self._is_calm():
            self._complain(f"no calm {HEALING} s after the last request: {self._where()}")

    def _finish_requests(self) -> None:
        """A request is only recorded when it ends, but may have taken effect before that."""
        for client in self.clients:
            client.stopped = True
        self._wait(lambda: not any(client.busy for client in self.clients))

    def _check_lag(self) -> None:
        """Nobody is far behind, though the clients go on."""
        newest = max(self._applied())
        self._wait(lambda: min(self._applied()) >= newest, LAG)
        if min(self._applied()) < newest:
            self._complain(f"a member is more than {LAG} s behind: {self._where()}")

    def _applied(self) -> list[int]:
        self._retire_removed()
        servers = [member.server for member in self.cluster.members]
        return [0 if server is None else server.consensus.applier.index for server in servers]

    def _shut_one_in(self) -> None:
        """A follower can dial nobody any more, for good: it has to serve all the same."""
        cluster, leader = self.cluster, self.cluster.leader()
        followers = [m.id for m in cluster.serving() if m is not leader and m.id is not None]
        if not self.plan.faults.door or not followers:
            return
        one = followers[0]
        others = [m.id for m in cluster.members if m.id not in (one, None)]
        cluster.trace(f"{cluster.by_id(one)} can dial nobody any more")
        cluster.network.doors.set([(one, other) for other in others if other], Door.REFUSES)

    def _serves_everybody(self) -> Callable[[], bool]:
        """Has each member propose something that changes nothing, until it is done."""
        clients, waiting = self.cluster.clients, set(self.cluster.serving())
        message = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE)

        def ask(member: Member) -> None:
            if member not in self.cluster.members:
                waiting.discard(member)
            elif member.process is None or not member.serves:
                self.world.after(RETRY, ask, member)
            else:
                method, data = member.methods[words.ALARM], message.SerializeToString()
                clients.unary(member.process, method, data, partial(done, member), timeout=TIMEOUT)

        def done(member: Member, outcome: Outcome) -> None:
            if outcome.code:
                self.world.after(RETRY, ask, member)
            else:
                waiting.discard(member)

        for member in sorted(waiting, key=lambda each: each.number):
            ask(member)

        def served() -> bool:
            self._retire_removed()  # one whose removal was decided meanwhile need not answer
            return not waiting

        return served

    def _wait(self, until: Callable[[], bool], seconds: float = HEALING) -> None:
        """Let time pass until something holds, or for as long as that may take. It is not asked
        after every event, since it looks at all members."""
        world, asked = self.world, 0.0

        def stop() -> bool:
            nonlocal asked
            if world.now < asked + LOOK_INTERVAL:
                return self._is_wrong()
            asked = world.now
            return until() or self._is_wrong()

        world.run_until(world.now + seconds, stop)

    def _is_healed(self) -> bool:
        """There is a leader, every member serves, and nobody is left over from a change."""
        cluster = self.cluster
        self._retire_removed()
        self._adopt_orphans()
        leader = cluster.leader()
        if leader is None or leader.server is None:
            return False
        members = leader.server.state.cluster.members
        return len(cluster.serving()) == len(members) == len(cluster.members)

    def _is_repaired(self) -> bool:
        """Whether scrubs have found all damage that no client has read."""
        for member in self.cluster.members:
            if member.is_damaged:
                assert member.server is not None
                backend = member.server.state.backend
                if member.server.failure.done() or any(damaged_records(backend)):
                    return False
        return True

    def _retire_removed(self) -> None:
        for member in list(self.cluster.members):
            if member.id is not None and self.cluster.ledger.is_removed(member):
                self.cluster.retire(member)

    def _adopt_orphans(self) -> None:
        """Start those of whom their operator does not know whether they were added, if they were:
        there may be no leader without them."""
        urls = self.cluster.urls()
        for orphan in [each for each in self.cluster.orphans if each.url in urls]:
            self.cluster.orphans.remove(orphan)
            self.cluster.members.append(orphan)
            orphan.joins = True
            self.cluster.restart(orphan)

    def _is_calm(self) -> bool:
        """Everything is applied everywhere, committed to the backend, and told to who watches."""
        self._retire_removed()  # whose removal took longer than healing
        servers = [m.server for m in self.cluster.members if m.server is not None]
        late = len(servers) < len(self.cluster.members)  # added so late that it still starts
        if late or any(client.busy for client in self.clients):
            return False
        first = servers[0]
        for server in servers:
            if (
                server.consensus.applier.index != first.consensus.applier.index
                or server.state.lessor._leases
            ):
                return False
            if server.state.backend.pending_ops or server.upkeep.compactions.running:
                return False
        return all(
            self._has_told(watcher.current, first.state.store.rev) for watcher in self.watchers
        )

    def _has_told(self, watch: Watch, revision: int) -> bool:
        return bool(watch.responses) and (watch.reached() >= revision or watch.start > revision)

    def _where(self) -> str:
        texts = []
        for member in self.cluster.members:
            server = member.server
            if server is None:
                texts.append(f"{member} has not started")
                continue
            raft = server.consensus.raft._node.raft
            texts.append(
                f"{member} {raft.state.label} term {raft.term}"
                f" applied {server.consensus.applier.index}"
                f" commit {raft.log.committed} last {raft.log.last_index()}"
                f" serves {member.serves} leases {len(server.state.lessor._leases)}"
                f" pending {server.state.backend.pending_ops}"
                f" compacting {server.upkeep.compactions.running}"
            )
        texts += [
            f"watch {w.current.name} of {w.current.start} has {w.current.reached()}"
            for w in self.watchers
        ]
        busy = sum(client.busy > 0 for client in self.clients)
        return "; ".join(texts) + f"; {busy} clients wait"

    def _complain(self, text: str) -> None:
        if not self.wrong:
            self.cluster.ledger.complain(text)

    def _check_store(self, member: Member) -> None:
        """Check that a member's index matches its records."""
        assert member.process is not None
        assert member.server is not None
        with_loop(member.process, self.world)
        try:
            for _ in check_store(member.server.state.store):
                pass
        finally:
            without_loop(self.world)

    def _judge(self) -> None:
        """Every property that is one of the whole run."""
        cluster, book = self.cluster, self.cluster.ledger.book
        members = cluster.members
        watches = [watch for watcher in self.watchers for watch in watcher.watches]
        holds = [hold for client in self.leases for hold in client.holds]
        happened = verdicts.what_happened(book.records)
        if self._has_refused():
            for finding in verdicts.linearizability(self.records.operations, watches, happened):
                cluster.ledger.complain(finding)
            return
        for member in members:
            self._check_store(member)
        if self.damage is not None and (roles := roles_known_to(members[0])) != self.damage.roles:
            cluster.ledger.complain(f"the roles were {self.damage.roles}, and are now {roles}")
        findings = [
            *verdicts.has_all(members, self.records.acknowledged),
            *verdicts.equal_states(members),
            *judge(holds, book.revoked, self.plan.clock_drift),
            *verdicts.watch_violations(watches, happened, members),
            *verdicts.linearizability(self.records.operations, watches, happened),
        ]
        for finding in findings:
            cluster.ledger.complain(finding)


@contextmanager
def _uncollected() -> Iterator[None]:
    """Without a search for cycles meanwhile: it takes a sixth of the time, for a few megabytes."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _quiet() -> Iterator[None]:
    """The members' logs go nowhere."""
    log = shared()
    level, log.level = log.level, SILENT
    try:
        yield
    finally:
        log.level = level


@contextmanager
def _unraisable() -> Iterator[None]:
    """What ended in the middle is cleared away now, and complains of that."""
    hook: Any = sys.unraisablehook
    sys.unraisablehook = lambda _: None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)
            yield
    finally:
        sys.unraisablehook = hook


__all__ = ["Process", "Report", "Run", "run"]


def _purge(snapshots: SnapshotTaker) -> None:
    snapshots.purge(1, 1, on_more=lambda: _purge(snapshots))
