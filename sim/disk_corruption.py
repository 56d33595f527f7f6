"""Corrupts members' disks as described by a `CorruptionScenario`.

Only the types of corruption that docs/evaluate/guarantees.md calls detectable are simulated.
At most one member loses part of its log. If that member cannot detect the loss from its own files,
the simulation makes sure that a peer that knows about the lost entries stays up.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.types import MemberID
from kvorum._member.backend import DB_FILE_NAME, INDEX_FILE_NAME
from kvorum._member.backend.row_checksums import checksum_matches
from kvorum._member.membership import ClusterMember, conf_change_codec
from kvorum._member.mvcc.revision import main_revision
from kvorum._member.server.repair.peer_client import TIMEOUT_SECONDS
from sim.disk import SimDirectoryInode, SimFileInode
from sim.fake_lmdb import FakeLmdbTable

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember
    from sim.scenario import CorruptionScenario

LAG_SECONDS: Final = 0.7
"""Files are rolled back by this many seconds, and peers are partitioned for the same length of
time."""
MAX_REPAIR_WAIT_SECONDS: Final = 2 * TIMEOUT_SECONDS
"""The time limit for repairing a corrupt record when a reachable peer has an intact copy. The limit
allows for one timed-out request, which may have been sent while the peer was still unreachable."""
POLL_SECONDS: Final = 0.1
_SMALL_TABLES: Final = (b"meta", b"lease", b"members", b"cluster", b"auth", b"checksums")


class CorruptionInjector:
    """Corrupts one member's disk every ``interval`` seconds on average, until ``stopped`` is
    set."""

    def __init__(self, cluster: SimCluster, scenario: CorruptionScenario, interval: float) -> None:
        self.stopped = False
        self.roles: dict[str, bool] = {}
        """Maps each member's peer URL to True if the member is a learner. A repair must not change
        a member's role."""
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._scenario = scenario
        self._interval = interval
        self._random = cluster.scheduler.derive_random("damage")
        self.replacements = 0
        """How often the operator has replaced the victim."""
        self._advice = ""
        self._waiting: dict[SimMember, tuple[bytes, float]] = {}

    def start(self) -> None:
        cluster, scenario = self._cluster, self._scenario
        leader = cluster.find_leader()
        assert leader is not None
        self.roles = get_learner_flags(leader)
        followers = [m for m in cluster.members if m is not leader and not self.roles[m.url]]
        choices = {"follower": followers, "learner": cluster.members[-1:]}
        self.victim = self._random.choice(choices.get(scenario.role, [leader]))
        self.victim.may_be_corrupt = True
        self._others = [m for m in cluster.members if m is not self.victim]
        self._random.shuffle(self._others)
        for other in self._others:
            other.may_be_corrupt = "damaged" in scenario.others
            if scenario.others == "etcd":
                other.act_as_etcd()
        if scenario.others == "damaged, one down":
            cluster.crash_and_restart(
                self._others.pop(), power_cut=False, downtime=cluster.scenario.duration
            )
        self._schedule_corruption()
        self._monitor_repairs()

    def _schedule_corruption(self) -> None:
        self._scheduler.call_later(
            self._random.expovariate(1 / self._interval), self._prepare_corruption
        )

    def _prepare_corruption(self) -> None:
        """Save a copy of the victim's disk, and then corrupt the original. The copy is used to roll
        back pages and files."""
        victim = self.victim
        if self.stopped:
            return
        if not victim.is_serving:
            self._schedule_corruption()
            return
        kind = self._random.choice(self._scenario.kinds)
        must_lag = kind == "older directory" or "lagging" in self._scenario.others
        if not must_lag and self._random.random() < 0.5:
            self._corrupt_victim(kind, victim.disk.copy_files(), victim.id)
            return
        self._make_follower_lag()
        self._scheduler.call_later(
            LAG_SECONDS, self._corrupt_victim, kind, victim.disk.copy_files(), victim.id
        )

    def _make_follower_lag(self) -> None:
        """Isolate a follower so that it never receives the entries that the victim is about to
        lose."""
        network, leader = self._cluster.network, self._cluster.find_leader()
        followers = [m.id for m in self._others if m is not leader and m.id is not None]
        if not followers or self._scenario.others in ("one down", "damaged, one down"):
            return
        lagging_id, existing_cuts = self._random.choice(followers), set(network.cuts)
        if self._scenario.others == "the lagging one down":
            [member] = [peer for peer in self._others if peer.id == lagging_id]
            down_for = LAG_SECONDS + self._random.uniform(0.1, 2)
            self._cluster.crash_and_restart(member, power_cut=False, downtime=down_for)
            return
        other_ids = [m.id for m in self._cluster.members if m.id is not None and m.id != lagging_id]
        network.cut_links(other_ids, [lagging_id])
        network.cut_links([lagging_id], other_ids)
        self._scheduler.call_later(
            LAG_SECONDS + 0.05, network.restore_links, network.cuts - existing_cuts
        )

    def _corrupt_victim(
        self, kind: str, older: SimDirectoryInode, member_id: MemberID | None
    ) -> None:
        cluster, victim = self._cluster, self.victim
        if self.stopped:
            return
        self._schedule_corruption()
        if not victim.is_serving or victim.id != member_id:
            return
        cluster.trace(f"the disk of {victim} is corrupted: {kind}")
        self._inject_peer_faults()
        may_restart = self._scenario.interruption != "none" and self._random.random() < 0.2
        if kind == "record" and not may_restart:
            self._corrupt_recent_records(victim)
            return
        down_for = self._random.uniform(0.1, 0.6)
        cluster.crash_and_restart(victim, power_cut=False, downtime=down_for)
        self._corrupt_files(kind, older)
        for node in victim.disk.walk(victim.disk.root):
            node.sync()
        delay = down_for + self._random.expovariate(1 / self._random.choice([0.01, 0.1, 1.0]))
        if self._scenario.interruption == "victim":
            self._scheduler.call_later(delay, self._crash_member, victim)
        elif self._scenario.interruption == "helper":
            self._scheduler.call_later(delay, self._crash_member, self._random.choice(self._others))

    def _crash_member(self, member: SimMember) -> None:
        if not self.stopped:
            self._cluster.crash_and_restart(
                member, power_cut=self._random.random() < 0.5, downtime=0.3
            )

    def _inject_peer_faults(self) -> None:
        others = self._scenario.others
        if others == "one down":
            self._cluster.crash_and_restart(
                self._others[0], power_cut=False, downtime=self._random.uniform(1, 3)
            )
        for other in self._others:
            if others == "frozen" and other.process is not None:
                other.process.pause(self._random.uniform(0.3, 1.5))
        if "damaged" in others:
            # If one member is down, corrupt all the others, so that they have to repair each other.
            for other in self._others if "down" in others else self._others[:1]:
                self._corrupt_recent_records(other)
                self._scheduler.call_soon(
                    partial(self._read_corrupt_records_while_partitioned, self.victim, other)
                )

    def _read_corrupt_records_while_partitioned(self, victim: SimMember, other: SimMember) -> None:
        """Partition two members from each other, and make each of them read its last corrupt
        record. Without the partition, the first repair would finish before the second one
        started."""
        if victim.server is None or other.server is None or victim.id is None or other.id is None:
            return
        network = self._cluster.network
        existing_cuts = set(network.cuts)
        network.cut_links([victim.id], [other.id])
        network.cut_links([other.id], [victim.id])
        self._scheduler.call_later(LAG_SECONDS, network.restore_links, network.cuts - existing_cuts)
        for member in (victim, other):
            assert member.process is not None
            assert member.server is not None
            backend, records = (
                member.server.state.backend,
                _get_lmdb_tables(member.disk.root, DB_FILE_NAME),
            )
            rows = records.get(b"key", FakeLmdbTable({})).items
            for rev in sorted(rev for rev in rows if not checksum_matches(rev, rows[rev]))[-1:]:
                member.process.loop.call_soon(backend.get_revision_if_intact, rev)

    # Types of corruption

    def _corrupt_files(self, kind: str, older: SimDirectoryInode) -> None:
        victim = self.victim
        action, _, name = kind.partition(" ")
        if kind == "record":
            self._corrupt_recent_records(victim)
        elif kind == "older directory":
            victim.disk.root = older
        elif name in ("row", "table", "page"):
            self._corrupt_table(action, name, older)
        else:
            suffix = {"database": DB_FILE_NAME, "index": INDEX_FILE_NAME, "log": ".wal"}.get(
                name, name
            )
            files, older_files = _find_files(victim.disk.root, suffix), _find_files(older, suffix)
            for directory, file_name, _ in files if action == "missing" else files[-1:]:
                self._corrupt_file(
                    action, directory, file_name, older_files[-1][2] if older_files else None
                )

    def _corrupt_file(
        self, action: str, directory: SimDirectoryInode, name: str, older: SimFileInode | None
    ) -> None:
        file = directory.entries[name]
        assert isinstance(file, SimFileInode)
        used = len(bytes(file.data).rstrip(b"\0"))
        if action in ("missing", "older"):
            directory.update_entries({name: older if action == "older" else None})
        elif action == "empty":
            directory.update_entries({name: SimFileInode(self.victim.disk.allocate_inode())})
        elif action == "flipped" and used:
            offset = self._random.randrange(used // 2, used)
            file.write(offset, bytes([file.data[offset] ^ 1 << self._random.randrange(8)]))
        elif action == "truncated":
            file.write(used // 2, bytes(used - used // 2))

    def _corrupt_table(self, action: str, name: str, older: SimDirectoryInode) -> None:
        """Corrupt one of the small tables by renaming it or by flipping a bit in one of its rows.
        If ``name`` is "page", roll a random table back to an older version instead."""
        suffix = (
            self._random.choice([DB_FILE_NAME, INDEX_FILE_NAME]) if name == "page" else DB_FILE_NAME
        )
        tables, older_tables = (
            _get_lmdb_tables(self.victim.disk.root, suffix),
            _get_lmdb_tables(older, suffix),
        )
        if name == "page":
            changed = [
                n
                for n in sorted(tables)
                if n in older_tables and older_tables[n].items != tables[n].items
            ]
            if changed:
                table = self._random.choice(changed)
                tables[table] = older_tables[table]
            return
        table = self._random.choice(_SMALL_TABLES)
        if name == "table" and table in tables:
            tables[table.upper()] = tables.pop(table)
        elif table in tables and tables[table].items:
            tables[table] = FakeLmdbTable(dict(tables[table].items))
            self._flip_random_bit(tables[table], self._random.choice(tables[table].sorted_keys()))

    def _corrupt_recent_records(self, member: SimMember) -> None:
        """Corrupt recent records, which clients are likely to read. Different revisions are
        corrupted on the victim and on its peers, so that every revision still has an intact copy
        somewhere."""
        tree = _get_lmdb_tables(member.disk.root, DB_FILE_NAME).get(b"key")
        if tree is None:
            return
        revs = [rev for rev in tree.sorted_keys() if rev[7] % 2 == (member is self.victim)]
        if member is not self.victim:
            # The victim may be lagging, or may lose its database next. So all others need a copy.
            # A member that is down for the whole run has nothing, and does not count.
            servers = [m.server for m in (self.victim, *self._others) if m.server is not None]
            common = min(server.state.store.rev for server in servers)
            revs = [rev for rev in revs if main_revision(rev) <= common]
        for rev in revs[-self._random.choice([1, 30, 100]) :]:
            self._flip_random_bit(tree, rev)

    def _flip_random_bit(self, tree: FakeLmdbTable, key: bytes) -> None:
        value = bytearray(tree.items[key])
        value[self._random.randrange(len(value))] ^= 1 << self._random.randrange(8)
        tree.items[key] = bytes(value)

    # Monitoring repairs

    def _monitor_repairs(self) -> None:
        """Check that no repair is stuck. If a member cannot be repaired automatically, follow the
        instructions in its error message, as an operator would."""
        cluster = self._cluster
        self._scheduler.call_later(POLL_SECONDS, self._monitor_repairs)
        for member in cluster.running_members():
            if member.server is not None:
                self._check_repair_progress(member, member.server)
        if not self._advice and "To replace this member" in self.victim.repair_error:
            self._advice = self.victim.repair_error
        if "list them in --initial-cluster" in self.victim.repair_error:
            self.victim.initial_cluster = list(cluster.members)
        if self._advice:
            self._replace_victim()
        for member in cluster.members:
            if "--from=COPY` there" in member.repair_error:
                member.repair_error = ""
                self._salvage_records(member, cluster.members)
            elif "If they cannot start either" in member.repair_error:
                for source in cluster.members:
                    if source.repair_error:
                        self._salvage_records(source, [member])

    def _salvage_records(self, source: SimMember, targets: list[SimMember]) -> None:
        """Simulate ``kvorumutl salvage --from`` on each target."""
        source_records = (
            _get_lmdb_tables(source.disk.root, DB_FILE_NAME).get(b"key", FakeLmdbTable({})).items
        )
        for member in targets:
            records = (
                _get_lmdb_tables(member.disk.root, DB_FILE_NAME)
                .get(b"key", FakeLmdbTable({}))
                .items
            )
            corrupt = [rev for rev, stored in records.items() if not checksum_matches(rev, stored)]
            intact = {
                rev: source_records[rev]
                for rev in corrupt
                if checksum_matches(rev, source_records.get(rev, b""))
            }
            if intact:
                records.update(intact)
                self._cluster.crash_and_restart(member, power_cut=False, downtime=0.1)

    def _replace_victim(self) -> None:
        """Take the next step of the victim's advice: ``member remove``, ``member add``, or moving
        its files aside. Meanwhile, its supervisor keeps restarting it."""
        cluster, victim = self._cluster, self.victim
        leader = cluster.find_leader()
        if leader is None or leader.server is None:
            return
        membership = leader.server.state.cluster
        removal = re.search(r"member remove (\w+)", self._advice)
        if removal and (old_id := MemberID(int(removal[1], 16))) in membership.members:
            cluster.propose_conf_change(conf_change_codec.make_remove_change(old_id))
        elif all(peer.peer_urls != (victim.url,) for peer in membership.sorted_members()):
            new = ClusterMember(
                MemberID(1000 + len(membership.removed)),
                (victim.url,),
                is_learner="--learner" in self._advice,
            )
            cluster.propose_conf_change(conf_change_codec.make_add_change(new))
        else:
            cluster.crash_and_restart(victim, power_cut=False, downtime=0.1)
            with victim.run_as_offline_tool() as path:
                path("/data/member").replace(path(f"/data/member.damaged-{self.replacements}"))
            for node in victim.disk.walk(victim.disk.root):
                node.sync()
            victim.joins_existing, victim.repair_error, self._advice = True, "", ""
            self.replacements += 1

    def _check_repair_progress(self, member: SimMember, server: Any) -> None:
        oldest = min(server.state.record_repairer.corrupt_revisions, default=b"")
        if not oldest or not any(
            self._can_supply_record(member, m, oldest) for m in self._cluster.running_members()
        ):
            self._waiting.pop(member, None)
            return
        revision, since = self._waiting.setdefault(member, (oldest, self._scheduler.now))
        if revision != oldest:
            del self._waiting[member]
        elif self._scheduler.now - since > MAX_REPAIR_WAIT_SECONDS:
            self._cluster.invariants.report_violation(
                f"{member} waits for records that another member has"
            )

    def _can_supply_record(self, member: SimMember, other: SimMember, revision: bytes) -> bool:
        if other is member or other.server is None or other.is_etcd:
            return False
        assert other.process is not None
        assert member.id is not None
        assert other.id is not None
        network, backend = self._cluster.network, other.server.state.backend
        is_reachable = network.can_deliver(member.id, other.id) and network.can_deliver(
            other.id, member.id
        )
        is_running = other.process.paused_until <= self._scheduler.now
        return is_reachable and is_running and backend.get_revision_if_intact(revision) is not None


def is_majority_beyond_repair(members: list[SimMember]) -> bool:
    """Whether a majority refuses to start, each member for a record that is intact in no database.

    Records are only corrupted if another member has them. But that member may compact them, or be
    killed before it has committed them. docs/evaluate/guarantees.md describes this limit.
    """
    refusing = [m for m in members if "If they cannot start either" in m.repair_error]
    if 2 * len(refusing) <= len(members):
        return False
    records = {
        m: _get_lmdb_tables(m.disk.root, DB_FILE_NAME).get(b"key", FakeLmdbTable({})).items
        for m in members
    }
    intact = {rev for rows in records.values() for rev in rows if checksum_matches(rev, rows[rev])}
    return all(records[m].keys() - intact for m in refusing)


def get_learner_flags(member: SimMember) -> dict[str, bool]:
    """Return a dict that maps each member's peer URL to True if the member is a learner."""
    assert member.server is not None
    return {
        peer.peer_urls[0]: peer.is_learner for peer in member.server.state.cluster.sorted_members()
    }


def _find_files(
    root: SimDirectoryInode, suffix: str
) -> list[tuple[SimDirectoryInode, str, SimFileInode]]:
    """Return the member's files whose names end with ``suffix``, sorted by name."""
    data: Any = root.entries["data"]
    directories = [data.entries["member"]]
    directories += [
        entry for entry in directories[0].entries.values() if isinstance(entry, SimDirectoryInode)
    ]
    files = [
        (directory, name, child)
        for directory in directories
        for name, child in directory.entries.items()
        if isinstance(child, SimFileInode)
        and name.endswith(suffix)
        and not name.startswith(("tmp", "rec"))
    ]
    return sorted(files, key=lambda entry: entry[1])


def _get_lmdb_tables(root: SimDirectoryInode, name: str) -> dict[bytes, FakeLmdbTable]:
    """Return the tables in an LMDB file. The caller can modify them in place."""
    files = [file for _, _, file in _find_files(root, name) if file.database is not None]
    return files[0].database.tables if files else {}
