"""Disks that change or lose data, in the combinations that `plan.DamageScenario` chooses.

Only damage that docs/damage.md calls detectable is simulated. So one member at most loses parts of
its log, and if that leaves no trace in its own files, a member that remembers them is running.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME, INDEX_NAME
from kvorum.member.backend.sums import is_sound
from kvorum.member.membership import ClusterMember, changes
from kvorum.member.server.repair.peer_requests import TIMEOUT_SECONDS
from sim.disk import Directory, File
from sim.mdb import Tree

if TYPE_CHECKING:
    from sim.cluster import Cluster
    from sim.member import Member
    from sim.plan import DamageScenario

LAG_SECONDS: Final = 0.7
"""How far an older file is behind, and for how long another member is cut off."""
MAX_WAIT_SECONDS: Final = 2 * TIMEOUT_SECONDS
"""How long a member may wait for a record that a reachable member has. One request may time out
first, if it was sent while that member was unreachable."""
POLL_SECONDS: Final = 0.1
_SMALL_TABLES: Final = (b"meta", b"lease", b"members", b"cluster", b"auth", b"checksums")


class Damage:
    """Damages one member every ``interval`` seconds on average, until it is ``stopped``."""

    def __init__(self, cluster: Cluster, scenario: DamageScenario, interval: float) -> None:
        self.stopped = False
        self.roles: dict[str, bool] = {}
        """By peer URL: whether the member is a learner. No repair may change this."""
        self._cluster = cluster
        self._world = cluster.world
        self._scenario = scenario
        self._interval = interval
        self._random = cluster.world.fork("damage")
        self._waiting: dict[Member, tuple[bytes, float]] = {}

    def start(self) -> None:
        cluster, scenario = self._cluster, self._scenario
        leader = cluster.leader()
        assert leader is not None
        self.roles = roles_known_to(leader)
        followers = [m for m in cluster.members if m is not leader and not self.roles[m.url]]
        choices = {"follower": followers, "learner": cluster.members[-1:]}
        self.victim = self._random.choice(choices.get(scenario.role, [leader]))
        self.victim.is_damaged = True
        self._others = [m for m in cluster.members if m is not self.victim]
        self._random.shuffle(self._others)
        for other in self._others:
            other.is_damaged = "damaged" in scenario.others
            if scenario.others == "etcd":
                other.act_as_etcd()
        if scenario.others == "damaged, one down":
            cluster.crash(self._others.pop(), power_cut=False, down_for=cluster.plan.duration)
        cluster.ledger.on_pending_member = self.on_pending_member
        self._plan_strike()
        self._watch()

    def _plan_strike(self) -> None:
        self._world.after(self._random.expovariate(1 / self._interval), self._prepare)

    def _prepare(self) -> None:
        """Keep a copy of the disk, to take older pages and files from."""
        victim = self.victim
        if self.stopped:
            return
        if not victim.serves:
            self._plan_strike()
            return
        kind = self._random.choice(self._scenario.kinds)
        must_lag = kind == "older directory" or "lagging" in self._scenario.others
        if not must_lag and self._random.random() < 0.5:
            self._strike(kind, victim.disk.copy(), victim.id)
            return
        self._leave_behind()
        self._world.after(LAG_SECONDS, self._strike, kind, victim.disk.copy(), victim.id)

    def _leave_behind(self) -> None:
        """Cut off a follower, so that it lacks what the victim is about to lose."""
        network, leader = self._cluster.network, self._cluster.leader()
        followers = [m.id for m in self._others if m is not leader and m.id is not None]
        if not followers or self._scenario.others in ("one down", "damaged, one down"):
            return
        late, before = self._random.choice(followers), set(network.cuts)
        if self._scenario.others == "the lagging one down":
            [member] = [one for one in self._others if one.id == late]
            down_for = LAG_SECONDS + self._random.uniform(0.1, 2)
            self._cluster.crash(member, power_cut=False, down_for=down_for)
            return
        rest = [m.id for m in self._cluster.members if m.id is not None and m.id != late]
        network.cut(rest, [late])
        network.cut([late], rest)
        self._world.after(LAG_SECONDS + 0.05, network.join, network.cuts - before)

    def _strike(self, kind: str, older: Directory, id: MemberID | None) -> None:
        cluster, victim = self._cluster, self.victim
        if self.stopped:
            return
        self._plan_strike()
        if not victim.serves or victim.id != id:
            return
        cluster.trace(f"the disk of {victim} is damaged: {kind}")
        self._disturb_others()
        may_restart = self._scenario.interruption != "none" and self._random.random() < 0.2
        if kind == "record" and not may_restart:
            self._flip_records(victim)
            return
        down_for = self._random.uniform(0.1, 0.6)
        cluster.crash(victim, power_cut=False, down_for=down_for)
        self._damage_files(kind, older)
        for node in victim.disk.walk(victim.disk.root):
            node.sync()
        delay = down_for + self._random.expovariate(1 / self._random.choice([0.01, 0.1, 1.0]))
        if self._scenario.interruption == "victim":
            self._world.after(delay, self._kill, victim)
        elif self._scenario.interruption == "helper":
            self._world.after(delay, self._kill, self._random.choice(self._others))

    def _kill(self, member: Member) -> None:
        if not self.stopped:
            self._cluster.crash(member, power_cut=self._random.random() < 0.5, down_for=0.3)

    def _disturb_others(self) -> None:
        others = self._scenario.others
        if others == "one down":
            self._cluster.crash(
                self._others[0], power_cut=False, down_for=self._random.uniform(1, 3)
            )
        for other in self._others:
            if others == "frozen" and other.process is not None:
                other.process.pause(self._random.uniform(0.3, 1.5))
        if "damaged" in others:
            # With one member down, no intact member is left, so these depend on each other.
            for other in self._others if "down" in others else self._others[:1]:
                self._flip_records(other)
                self._world.soon(partial(self._read_apart, self.victim, other))

    def _read_apart(self, one: Member, other: Member) -> None:
        """Let two members find their damage while they cannot reach each other. Otherwise, the
        first repair is over before the second begins."""
        if one.server is None or other.server is None or one.id is None or other.id is None:
            return
        network = self._cluster.network
        before = set(network.cuts)
        network.cut([one.id], [other.id])
        network.cut([other.id], [one.id])
        self._world.after(LAG_SECONDS, network.join, network.cuts - before)
        for member in (one, other):
            assert member.process is not None
            assert member.server is not None
            backend, records = member.server.state.backend, _trees(member.disk.root, FILE_NAME)
            for rev in records.get(b"key", Tree({})).order()[-2:]:  # one of them is damaged
                member.process.loop.call_soon(backend.intact_revision, rev)

    # Kinds of damage

    def _damage_files(self, kind: str, older: Directory) -> None:
        victim = self.victim
        what, _, name = kind.partition(" ")
        if kind == "record":
            self._flip_records(victim)
        elif kind == "older directory":
            victim.disk.root = older
        elif name in ("row", "table", "page"):
            self._damage_table(what, name, older)
        else:
            suffix = {"database": FILE_NAME, "index": INDEX_NAME, "log": ".wal"}.get(name, name)
            found, earlier = _files(victim.disk.root, suffix), _files(older, suffix)
            for directory, file_name, _ in found if what == "missing" else found[-1:]:
                self._damage_file(what, directory, file_name, earlier[-1][2] if earlier else None)

    def _damage_file(self, what: str, directory: Directory, name: str, older: File | None) -> None:
        file = directory.entries[name]
        assert isinstance(file, File)
        used = len(bytes(file.data).rstrip(b"\0"))
        if what in ("missing", "older"):
            directory.change({name: older if what == "older" else None})
        elif what == "empty":
            directory.change({name: File(self.victim.disk.number())})
        elif what == "flipped" and used:
            at = self._random.randrange(used // 2, used)
            file.write(at, bytes([file.data[at] ^ 1 << self._random.randrange(8)]))
        elif what == "truncated":
            file.write(used // 2, bytes(used - used // 2))

    def _damage_table(self, what: str, name: str, older: Directory) -> None:
        """Flip a bit in a small table or in its name, or put an older page into any table."""
        suffix = self._random.choice([FILE_NAME, INDEX_NAME]) if name == "page" else FILE_NAME
        trees, earlier = _trees(self.victim.disk.root, suffix), _trees(older, suffix)
        if name == "page":
            changed = [
                n for n in sorted(trees) if n in earlier and earlier[n].items != trees[n].items
            ]
            if changed:
                table = self._random.choice(changed)
                trees[table] = earlier[table]
            return
        table = self._random.choice(_SMALL_TABLES)
        if name == "table" and table in trees:
            trees[table.upper()] = trees.pop(table)
        elif table in trees and trees[table].items:
            trees[table] = Tree(dict(trees[table].items))
            self._flip(trees[table], self._random.choice(trees[table].order()))

    def _flip_records(self, member: Member) -> None:
        """Damage recent records, which clients are likely to need. The victim and the others
        damage different revisions, so that an intact copy of each remains."""
        tree = _trees(member.disk.root, FILE_NAME).get(b"key")
        if tree is None:
            return
        revs = [rev for rev in tree.order() if rev[7] % 2 == (member is self.victim)]
        for rev in revs[-self._random.choice([1, 30, 100]) :]:
            self._flip(tree, rev)

    def _flip(self, tree: Tree, key: bytes) -> None:
        value = bytearray(tree.items[key])
        value[self._random.randrange(len(value))] ^= 1 << self._random.randrange(8)
        tree.items[key] = bytes(value)

    # Watching the repair

    def _watch(self) -> None:
        """Check that no repair waits needlessly, and follow the advice of a member that the
        others cannot help."""
        cluster = self._cluster
        self._world.after(POLL_SECONDS, self._watch)
        for member in cluster.alive():
            if member.server is not None:
                self._check_progress(member, member.server)
        if self.victim.refusal and self._scenario.others == "etcd":
            self._replace_victim()
        for member in cluster.members:
            if "--from=COPY` there" in member.refusal:
                member.refusal = ""
                self._copy_records(member, cluster.members)
            elif "If they cannot start either" in member.refusal:
                for source in cluster.members:
                    if source.refusal:
                        self._copy_records(source, [member])

    def _copy_records(self, source: Member, targets: list[Member]) -> None:
        """Do what ``kvorumutl salvage --from`` does, on each of the targets."""
        copies = _trees(source.disk.root, FILE_NAME).get(b"key", Tree({})).items
        for member in targets:
            records = _trees(member.disk.root, FILE_NAME).get(b"key", Tree({})).items
            damaged = [rev for rev, stored in records.items() if not is_sound(rev, stored)]
            intact = {rev: copies[rev] for rev in damaged if is_sound(rev, copies.get(rev, b""))}
            if intact:
                records.update(intact)
                self._cluster.crash(member, power_cut=False, down_for=0.1)

    def _replace_victim(self) -> None:
        """Run ``member remove`` and ``member add``, one step for each call."""
        cluster, victim = self._cluster, self.victim
        leader = cluster.leader()
        if leader is None or leader.server is None:
            return
        known = leader.server.state.cluster
        listed = [one for one in known.sorted() if one.peer_urls == (victim.url,)]
        if not listed:
            id, is_learner = MemberID(1000 + len(known.removed)), self.roles[victim.url]
            cluster.propose(changes.adding(ClusterMember(id, (victim.url,), is_learner=is_learner)))
        elif listed[0].name:
            cluster.propose(changes.removing(listed[0].id))
        else:
            victim.refusal = ""

    def _check_progress(self, member: Member, server: Any) -> None:
        oldest = min(server.state.records.damaged, default=b"")
        if not oldest or not any(self._can_help(member, m, oldest) for m in self._cluster.alive()):
            self._waiting.pop(member, None)
            return
        revision, since = self._waiting.setdefault(member, (oldest, self._world.now))
        if revision != oldest:
            del self._waiting[member]
        elif self._world.now - since > MAX_WAIT_SECONDS:
            self._cluster.ledger.complain(f"{member} waits for records that another member has")

    def _can_help(self, member: Member, other: Member, revision: bytes) -> bool:
        if other is member or other.server is None or other.is_etcd:
            return False
        assert other.process is not None
        assert member.id is not None
        assert other.id is not None
        network, backend = self._cluster.network, other.server.state.backend
        is_reachable = network.reaches(member.id, other.id) and network.reaches(other.id, member.id)
        is_running = other.process.paused_until <= self._world.now
        return is_reachable and is_running and backend.intact_revision(revision) is not None

    def on_pending_member(self, member: Member) -> None:
        """Handle a member that has just applied the first step of a replacement."""
        if self._scenario.interruption == "helper" and self._random.random() < 0.5:
            self._world.soon(lambda: self._cluster.crash(member, power_cut=False, down_for=0.3))


def roles_known_to(member: Member) -> dict[str, bool]:
    """Return whether each member is a learner, by its peer URL."""
    assert member.server is not None
    return {one.peer_urls[0]: one.is_learner for one in member.server.state.cluster.sorted()}


def _files(root: Directory, suffix: str) -> list[tuple[Directory, str, File]]:
    """Return the member's files whose names end with ``suffix``, sorted by name."""
    data: Any = root.entries["data"]
    directories = [data.entries["member"]]
    directories += [one for one in directories[0].entries.values() if isinstance(one, Directory)]
    found = [
        (directory, name, child)
        for directory in directories
        for name, child in directory.entries.items()
        if isinstance(child, File) and name.endswith(suffix) and not name.startswith(("tmp", "rec"))
    ]
    return sorted(found, key=lambda one: one[1])


def _trees(root: Directory, name: str) -> dict[bytes, Tree]:
    """Return the tables of an LMDB file, which can be changed in place."""
    files = [file for _, _, file in _files(root, name) if file.database is not None]
    return files[0].database.trees if files else {}
