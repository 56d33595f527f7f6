"""The random life of an archive: its clusters, their keys, its faults, and what must always hold.

- A restore returns exactly one history's newest state, or stops. All commands agree.
- One line of history needs no choice. Two always do, and a running cluster reports them.
- Members delete nothing that the rules promise to keep, and eventually everything else.
- Encryption and retention stay as the operator has last chosen them, with or without the flags.
  `protection_life` has more of the steps that could change them, and checks the tokens of locks.
- A restore can be corrected for two days, however long after the loss it has come.
- Whatever ``backup list`` offers can be restored. Soon after the faults stop, so can everything.

The forks that ``guarantees.md`` lists as undetectable are left out.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest

from kvorum._hosting.provisioning.archive_restore import store_first_backup
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import store_lineage
from kvorum._operations.backup.first_revision import choose_first_revision
from kvorum._operations.backup.lineage import REVISION_BUMP, Ancestor, Choice, Lineage, Setting
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
    parse_object_name,
)
from kvorum._operations.backup.origin import add_recovery, load_origin, save_origin
from kvorum._operations.backup.protection import NOT_ENCRYPTED
from kvorum._operations.backup.retention import parse_retention_policy
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.backup.hostile_store import FAULTS, HostileStore, VirtualTimeLoop
from tests.integration.operations.backup.model_cluster import (
    RUNNING_MEMBER,
    URL,
    Database,
    ModelCluster,
    ModelMember,
    write_full_backup,
)
from tests.integration.operations.backup.model_operator import (
    JOIN_PREFIX,
    Operator,
    Restored,
    Trust,
    derive_key,
    find_choices,
    run_in_thread,
)
from tests.integration.operations.backup.model_protection import Protector

STEPS: Final = 20
DAY_SECONDS: Final = 86400
NOTICE_SECONDS: Final = 150
"""How long a member may take to report a lost object, or another line of history."""
RECOVERY_SECONDS: Final = 1500
"""After many failures, a member waits for ten minutes before it tries a full backup again."""
FORK: Final = "several lines of history"
SPECIFIC_ERROR: Final = re.compile(
    rf"[0-9a-f]{{16}}/\w+[-/]|they end at revision|the full backup is missing|{FORK}|several keys"
    r"|there are no backups|is signed with a known key|cannot be read"
)
Step = Callable[[], Awaitable[None]]


class Life:
    """``cluster`` is the one that the operator considers real."""

    def __init__(
        self, loop: VirtualTimeLoop, rng: random.Random, directory: Path, patch: pytest.MonkeyPatch
    ) -> None:
        self.loop, self.rng, self.directory = loop, rng, directory
        self.store = HostileStore(loop, rng)
        self.store.on_delete = self._check_deletion
        self.operator = Operator(directory, patch)
        self.store.on_put = self._check_upload
        self.protector = Protector(rng, directory, self.operator)
        self.loses_objects = rng.random() < 0.4
        self.size = 0
        """The number of members of new clusters, or 0 for any."""
        self.clusters: list[ModelCluster] = []
        self.histories: list[Database] = []
        self.secrets: dict[ModelCluster, list[str]] = {}
        """Those that each cluster has used, the current one last. None of them has leaked."""
        self.leaked: list[str] = []
        self.forged_timeline = "none"
        self.cluster = self.create_cluster(0xC1, Database(), rng.random() < 0.7)
        self.protector.choose(self.cluster)
        self.volumes = self.cluster.database.copy()
        self.needs_choice = False
        """Whether the archive may have another line of history, or a forged one."""
        self.is_fork_known = False
        self.abandoned = set[str]()
        """The clusters and timelines that a choice has named."""
        self.has_lost_users = self.has_lost_records = False
        """Whether an object that nothing else shows has vanished."""

    async def run(self) -> None:
        self.cluster.start()
        steps: dict[Step, int] = {self.write: 6, self.compact: 2, self.idle_days: 4}
        steps |= dict.fromkeys(self._list_everyday_steps(), 2)
        steps |= {self.lose_cluster: 6, self.recover_member: 1, self.forge: 1}
        steps |= {self.change_protection: 2}
        steps |= dict.fromkeys((self.roll_back, self.copy, self.drill, self.restore_snapshot), 1)
        if self.loses_objects:
            steps |= {self.lose_object: 3, self.lose_object_without_repair: 1, self.lose_keys: 1}
            steps |= {self.expire_by_age: 1, self.expire_all_but_newest: 1}
        try:
            for step in self.rng.choices(list(steps), list(steps.values()), k=STEPS):
                await self._run_step(step)
                if self.rng.random() < 0.3:
                    self.check_restores()
            await self.settle()
            await self.check_old_backups_expire()
            await self.check_idle_requests()
        finally:
            for cluster in self.clusters:
                await cluster.stop(is_planned=False)

    async def _run_step(self, step: Step) -> None:
        print(f"{self.loop.time():7.1f} {step.__name__}")
        await step()
        await asyncio.sleep(self.rng.choice((0, 1, 6, 6, 20, 70)))

    def _list_everyday_steps(self) -> list[Step]:
        members: list[Step] = [self.change_leader, self.restart, self.replace_member]
        return [self.write, self.change_users, self.change_key, self.change_faults, *members]

    # One cluster

    def create_cluster(self, id: int, database: Database, has_key: bool | str) -> ModelCluster:
        """``has_key`` can also be the secret to use."""
        directory = self.directory / f"cluster{len(self.clusters)}"
        cluster = ModelCluster(self.loop, directory, self.size or self.rng.choice((1, 1, 3)), id)
        cluster.database = database
        if self.clusters:
            old = self.cluster
            cluster.recipient, cluster.retention = old.recipient, old.retention
            cluster.replaced_at = {old.id: self.loop.unix_time()} | old.replaced_at
            if id == old.id:
                cluster.replaced_at = old.replaced_at
            self.protector.set_flags(cluster)
        directory.mkdir()
        self.clusters.append(cluster)
        self.histories.append(database)
        self.secrets[cluster] = []
        if has_key:
            self._set_secret(cluster, has_key if isinstance(has_key, str) else "")
        return cluster

    def _set_secret(self, cluster: ModelCluster, secret: str = "") -> None:
        is_join = cluster.age_key or (not self.secrets[cluster] and self.rng.random() < 0.4)
        secret = secret or (JOIN_PREFIX if is_join else "") + self.rng.randbytes(4).hex()
        self.secrets[cluster].append(secret)
        cluster.key_file, key = self.directory / f"key-{secret}", derive_key(secret)
        cluster.key_file.write_bytes(key.encode())
        cluster.age_key = key.age_key
        self.protector.follow_secret(cluster)

    def _get_secret(self) -> str:
        return "".join(self.secrets[self.cluster][-1:])

    async def write(self, cluster: ModelCluster | None = None) -> None:
        for _ in range(self.rng.randrange(1, 8)):
            value = self.rng.randbytes(9) if self.rng.random() < 0.8 else None
            (cluster or self.cluster).database.write(b"k%d" % self.rng.randrange(6), value)
            await asyncio.sleep(self.rng.choice((0, 0, 3)))
        if self.rng.random() < 0.2 and not self.needs_choice:
            self.volumes = self.cluster.database.copy()

    async def change_users(self) -> None:
        self.cluster.database.auth_revision += 1
        for member in self.cluster.members:
            member.observe_auth_change()

    async def compact(self) -> None:
        await self.write()
        database = self.cluster.database
        database.compact(database.rev - self.rng.choice((0, 0, 5)))

    async def change_leader(self) -> None:
        self.rng.shuffle(self.cluster.members)

    async def restart(self) -> None:
        member = self.rng.choice(self.cluster.members)
        await member.stop(is_planned=self.rng.random() < 0.5)
        if len(self.cluster.members) > 1:
            await self.write()
        member.start()

    async def replace_member(self) -> None:
        if len(self.cluster.members) > 1:
            member = self.rng.choice(self.cluster.members)
            await member.stop(is_planned=self.rng.random() < 0.5)
            self.cluster.replace(member).start()

    async def change_key(self) -> None:
        """This also gives a key to a cluster that has none."""
        old = tuple(self.secrets[self.cluster][-1:])
        self._set_secret(self.cluster)
        for member in self.cluster.members:
            await member.stop(is_planned=True)
            member.start()
            await self.write()
        if old:
            self._check_nothing_is_left_out(self.operator.restore(Trust(secrets=old)))

    async def change_protection(self) -> None:
        """Restart all members with other flags, or without any."""
        await self.settle()
        await self.cluster.stop(is_planned=True)
        if self.rng.random() < 0.5:
            self._maybe_lose_flags(self.cluster)
        else:
            self.protector.choose(self.cluster)
        if self.rng.random() < 0.3:
            self._set_secret(self.cluster)
        self.cluster.start()
        await self.settle()
        full = self._find_newest_full()
        if not self.loses_objects:
            self.protector.check_upload(
                self.cluster.members[0], full, self.store.objects[full.name].data
            )

    def _maybe_lose_flags(self, cluster: ModelCluster) -> None:
        # If the records vanish, too, nothing is left that could protect the backups.
        if not self.loses_objects and self.rng.random() < 0.8:
            self.protector.lose_flags(cluster)

    async def idle_days(self) -> None:
        for _ in range(self.rng.randrange(1, 5)):
            self.loop.skipped += DAY_SECONDS * self.rng.choice((0.4, 1, 1, 20))
            await asyncio.sleep(20)

    # Successors

    async def lose_cluster(self) -> None:
        """Restore with any command, sometimes right after the previous restore."""
        old, has_backups = self.cluster, bool(self._list_backups(self.cluster.id))
        if self.loses_objects or self.needs_choice or not has_backups or self.rng.random() < 0.3:
            await self.settle()
        await old.stop(is_planned=self.rng.random() < 0.5)
        self.loop.skipped += DAY_SECONDS * self.rng.choice((0, 0, 0.5, 3, 20))
        trust = self._pick_trust()
        flags = self._pick_earlier_point(trust) if self.rng.random() < 0.3 else []
        if isinstance(restored := self.restore(trust, *flags), str):
            # A new timeline, or a new key, may still be waiting for its full backup.
            assert flags or "give up the writes" in restored or "is missing" in restored, restored
            old.start()
            return
        self.take_over(await self.start_successor(restored, trust))

    def _pick_earlier_point(self, trust: Trust) -> list[str]:
        line = self.cluster.ancestors | {self.cluster.id}
        revisions = [one.last for one in self._list_backups() if one.cluster in line]
        return [f"--at={self.rng.choice(revisions)}"] if trust.caller is Caller.TOOL else []

    async def start_successor(self, restored: Restored, trust: Trust) -> ModelCluster:
        database = Database(restored.first_revision, restored.records, restored.auth_revision)
        key: bool | str = self.rng.choice((False, True, self._get_secret()))
        if trust.caller is not Caller.TOOL:
            key = self._get_secret() if trust.caller is Caller.JOIN else True
        new = self.create_cluster(restored.cluster, database, key)
        self._maybe_lose_flags(new)
        for member in new.members if restored.origin else ():
            new.ancestors = self.cluster.ancestors | {self.cluster.id}
            save_origin(member.configure().member_dir, restored.origin)
        if trust.caller is not Caller.TOOL:
            await self._store_first_backup(new)
        new.start()
        return new

    async def _store_first_backup(self, cluster: ModelCluster) -> None:
        self.store.faults = self.store.faults & {"lost responses", "throttling"}
        members = cluster.members
        while members:
            configs = [member.configure() for member in members]
            RUNNING_MEMBER.set(members[0])
            results = await asyncio.gather(
                *map(store_first_backup, configs), return_exceptions=True
            )
            assert all(isinstance(one, SetupError | None) for one in results), results
            members = [one for one, error in zip(members, results, strict=True) if error]
            if "--backup-recipient" in str(results):
                self.protector.set_flags(cluster)

    def take_over(self, cluster: ModelCluster) -> None:
        self.cluster, self.volumes = cluster, cluster.database.copy()

    async def recover_member(self) -> None:
        """``kvorumctl recover``, on a survivor that may be behind the archive."""
        await self.settle()
        old, kept = self.cluster, self.cluster.database.copy()
        await self.write()
        await old.stop(is_planned=False)
        await asyncio.sleep(2)
        survivor = self.rng.choice(old.members)
        if list(survivor.directory.glob("backup/*+*")):  # these files are from its own data
            kept = old.database
        await self.start_recovered(survivor, kept)

    async def start_recovered(self, survivor: ModelMember, kept: Database) -> None:
        old = self.cluster
        first = choose_first_revision(kept.rev, self.loop.unix_time())
        database = Database(first, kept.state, kept.auth_revision)
        new = self.create_cluster(self.rng.getrandbits(60), database, self._get_secret())
        self._maybe_lose_flags(new)
        new.ancestors, new.members = old.ancestors | {old.id}, new.members[:1]
        shutil.copytree(survivor.directory, new.members[0].directory)
        member_dir = new.members[0].configure().member_dir
        save_origin(member_dir, add_recovery(load_origin(member_dir), old.id, kept.rev))
        await self._store_first_backup(new)
        new.start()
        self.take_over(new)

    # Forks

    async def roll_back(self) -> None:
        old, volumes = self.cluster, self.volumes
        await self.settle()
        await old.stop(is_planned=False)
        new = self._copy_cluster(volumes.copy(), with_files=False)
        new.start()
        self.take_over(new)
        self.needs_choice = True
        await asyncio.sleep(20)  # otherwise, it may overtake the archive, and compact that away
        await self._resolve_fork(old, is_other_running=False)

    async def restore_snapshot(self) -> None:
        """With a higher revision, and with the same ID or a new one. That records no origin."""
        await self.settle()
        old, volumes = self.cluster, self.volumes
        await old.stop(is_planned=False)
        highest = max(history.rev for history in self.histories)
        database = Database(highest + REVISION_BUMP, volumes.state, volumes.auth_revision)
        id = self.rng.choice((old.id, self.rng.getrandbits(60)))
        new = self.create_cluster(id, database, self._get_secret())
        new.ancestors = old.ancestors if id == old.id else set()
        new.start()
        self.take_over(new)
        await self._resolve_fork(old, is_other_running=False)

    async def copy(self) -> None:
        await self.settle()
        await self.cluster.stop(is_planned=False)
        other = self._copy_cluster(self.cluster.database.copy(), with_files=True)
        self.needs_choice = True
        self.cluster.start()
        other.start()
        await asyncio.sleep(self.rng.choice((0, 12)))
        is_idle = self.rng.random() < 0.4
        await asyncio.gather(self.write(other), *([] if is_idle else [self.write()]))
        for member in self.cluster.members if self.rng.random() < 0.5 else ():
            assert member.service is not None
            member.service.trigger(pb.BackupsRequest.FULL)
        if not is_idle and self.rng.random() < 0.5:
            await self._lose_both(other)
        else:
            await self._resolve_fork(other, is_other_running=True)

    def _copy_cluster(self, database: Database, *, with_files: bool) -> ModelCluster:
        old = self.cluster
        new = self.create_cluster(old.id, database, self._get_secret())
        new.ancestors, self.secrets[new] = old.ancestors, self.secrets[old][:]
        if with_files:
            for source, target in zip(old.members, new.members, strict=False):
                shutil.copytree(source.directory, target.directory)
        return new

    async def drill(self) -> None:
        """A restore that runs beside the original, and carelessly uses its archive."""
        await self.settle()
        before, trust = dict(self.store.objects), self._pick_trust()
        restored = self.restore(trust)
        assert not isinstance(restored, str), restored
        assert before.keys() <= self.store.objects.keys()
        self.needs_choice = True
        other = await self.start_successor(restored, trust)
        if self.rng.random() < 0.5:
            await self.write(other)
        await self._resolve_fork(other, is_other_running=True)

    async def _lose_both(self, other: ModelCluster) -> None:
        """They are gone before either has looked at the archive again."""
        await asyncio.sleep(11)
        is_planned = self.rng.random() < 0.5
        await asyncio.gather(*(one.stop(is_planned=is_planned) for one in (self.cluster, other)))
        trust = Trust(secrets=tuple(self.secrets[self.cluster][-1:]))
        trust = trust._replace(unsigned=not trust.secrets)
        if self.cluster.database.state == other.database.state:
            self.cluster.start()  # by chance, they have written the same
            return
        error = self.operator.restore(trust)
        assert isinstance(error, str), "one of two histories has won silently"
        choices = find_choices(error)
        results = {line: self.operator.restore(trust, f"--cluster-id={line}") for line in choices}
        found = {one.revision: line for line, one in results.items() if self._is_newest(one)}
        assert found, (error, results)
        trust = self._choose(choices[found[self.cluster.database.rev]], trust)
        restored = self.restore(trust)
        assert self._is_newest(restored), restored
        assert not isinstance(restored, str)
        self.take_over(await self.start_successor(restored, trust))

    def _is_newest(self, restored: Restored | str) -> bool:
        return restored[:2] == (self.cluster.database.rev, self.cluster.database.state)

    async def _resolve_fork(self, other: ModelCluster, *, is_other_running: bool) -> None:
        """Check that both lines are noticed and kept, and then choose one."""
        self.needs_choice = True
        await asyncio.sleep(NOTICE_SECONDS)
        self._check_fork_is_offered(other)
        self.is_fork_known = True
        for step in self.rng.choices(
            [*self._list_everyday_steps(), self.compact, self.idle_days], k=2
        ):
            await self._run_step(step)
        self.store.faults = set()
        await asyncio.sleep(NOTICE_SECONDS)
        if is_other_running and self.rng.random() < 0.3:
            other, self.cluster = self.cluster, other
            self.take_over(self.cluster)
        await other.stop(is_planned=self.rng.random() < 0.5)
        self.is_fork_known = False
        await self.settle()

    def _check_fork_is_offered(self, other: ModelCluster) -> None:
        # Members cannot read encrypted changes, so they only compare the last revision of each.
        ends_alike = self.cluster.database.records[-1:] == other.database.records[-1:]
        if not (ends_alike and self.cluster.recipient != NOT_ENCRYPTED):
            assert "backup choose" in self.cluster.errors, "the running cluster reports no fork"
        both = self.cluster, other
        secrets = tuple({secret for one in both for secret in self.secrets[one][-1:]})
        trust = Trust(secrets=secrets, unsigned=not all(self.secrets[one] for one in both))
        while " is damaged. Delete it" in (error := self.operator.restore(trust)):
            self._lose(re.findall(r"\S+/lineage/\S+", str(error)))
        assert isinstance(error, str), "one of two histories has won silently"
        results = [
            self.operator.restore(trust, f"--cluster-id={one}") for one in find_choices(error)
        ]
        for one in both:
            expected = one.database.rev, one.database.state
            assert expected in [result[:2] for result in results], (error, results)
        # No single key may return the other line as if it were the only one.
        own = self.operator.restore(self._pick_trust())
        assert isinstance(own, str) or self._is_newest(own), own
        assert isinstance(self.operator.restore(Trust()), str)
        listed, error = self.operator.run(["kvorumctl", "backup", "list", URL])
        assert listed.count(FORK) > 1 or ends_alike or " is damaged. Delete it" in error, (
            listed,
            error,
        )

    async def forge(self) -> None:
        """Somebody adds objects without a key, with their own, or with one that was replaced."""
        await self.settle()
        if not (secrets := self.secrets[self.cluster]):
            return
        await asyncio.sleep(NOTICE_SECONDS)
        self.leaked += secrets[:-1]
        del secrets[:-1]
        trust, archive, database = Trust(secrets=tuple(secrets)), Archive(URL), Database()
        before = self.operator.restore(trust)
        secret = self.rng.choice(["", "stranger", *self.leaked[-1:]])
        archive.signer = derive_key(secret) if secret else None
        database.write(b"forged", b"")
        write_full_backup(database, 2, path := self.directory / "forged")
        now, own = int(self.loop.unix_time()), self.cluster.id
        id, revision = self.rng.choice((own, 0xBAD)), self.cluster.database.rev
        timeline, revision = generate_timeline_name(now), revision + self.rng.choice((-1, 0, 50))
        forged = BackupObject(id, timeline, BackupObjectKind.FULL, max(1, revision), now)
        self.forged_timeline = timeline
        await archive.upload_and_verify(forged, path)
        lineage = Lineage((Ancestor(own, 1 << 50, 1 << 50),), Choice(1 << 50, (own,)))
        lineage = lineage._replace(
            recipient=Setting(1 << 50, NOT_ENCRYPTED), retention=Setting(1 << 50, "1h")
        )
        run_in_thread(asyncio.run, store_lineage(archive, id, lineage, archive.signer))
        records = list(self.store.objects)[-1:]
        self.needs_choice = True
        await asyncio.sleep(NOTICE_SECONDS)
        after = self.operator.restore(trust)
        assert isinstance(after, str) or after[:3] == before[:3], after
        assert isinstance(after, str) or after.first_revision < 1 << 50, after
        # The operator deletes what was forged.
        self._remove([name for name in self.store.objects if timeline in name] + [*records])
        await self.settle()

    # The store

    async def change_faults(self) -> None:
        self.store.faults = set(self.rng.sample(FAULTS, self.rng.choice((0, 1, 1, 2))))
        print("       ", self.store.faults)

    async def lose_object(self) -> None:
        objects = self.store.objects
        for name in self.rng.sample(list(objects)[-12:], min(1, len(objects))):
            data, time = objects[name]
            if self.rng.random() < 0.5:
                self._lose([name])
            else:
                objects[name] = objects[name]._replace(data=data[: self.rng.choice((0, -1))])
            print(f"        {name[:150]}, from {time:.1f}, exists: {name in objects}")

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self.store.objects.pop(name, None)

    def _lose(self, names: list[str]) -> None:
        self._remove(names)
        for name in names:
            backup = parse_object_name(name)
            self.has_lost_records |= "/lineage/" in name
            self.has_lost_users |= backup is not None and backup.after == backup.last

    async def lose_object_without_repair(self) -> None:
        await self.settle()
        self.store.refused_directory = "full"
        full, backups = self._find_newest_full(), self._list_backups()
        chain = [
            one
            for one in backups
            if (one.timeline, one.signer) == (full.timeline, full.signer)
            if one.sequence >= full.sequence and one.last >= full.last
            # Another member's object must have been listed once, to be missed.
            if one == full or self.store.objects[one.name].time < self.loop.unix_time() - 65
        ]
        # After a lost response, there are two copies, and a restore needs only one.
        sequences = Counter(one.sequence for one in backups)
        name = self.rng.choice(
            [one for one in chain if sequences[one.sequence] == 1] or [full]
        ).name
        if self.rng.random() < 0.5:
            self._lose([name])
        else:
            self.store.objects[name] = self.store.objects[name]._replace(data=b"")
        await asyncio.sleep(NOTICE_SECONDS)
        assert any(one.damage for one in self.cluster.list_reports()), f"{name} is not missed"
        self.store.refused_directory = "none"

    async def lose_keys(self) -> None:
        self._lose([name for name in self.store.objects if f"{self.cluster.id:x}/keys/" in name])
        self.check_restores()

    async def expire_by_age(self) -> None:
        self._expire(self.loop.unix_time() - self.rng.uniform(0, 600))

    def _expire(self, time: float) -> None:
        self._lose([name for name, one in self.store.objects.items() if one.time < time])

    async def expire_all_but_newest(self) -> None:
        """A rule that keeps the newest full backup loses nothing that a restore needs."""
        await self.settle()
        lost, full = self.has_lost_records, self._find_newest_full()
        self._expire((full.sequence / 1000 or full.time - 60) - 0.001)
        self.has_lost_records = lost
        assert self._is_newest(restored := self.restore(self._pick_trust())), restored

    # The operator

    def _pick_trust(self) -> Trust:
        secrets = tuple(self.secrets[self.cluster][-1:])
        backups = self._list_backups(self.cluster.id)
        can_join = secrets and backups and all(one.signer for one in backups)
        caller = self.rng.choice([Caller.TOOL, Caller.UP, Caller.JOIN][: 3 if can_join else 2])
        if caller is Caller.JOIN or (caller is Caller.TOOL and self.rng.random() < 0.3):
            return Trust(caller, secrets=secrets)
        keys = tuple(derive_key(secret).public_key for secret in secrets)
        return Trust(caller, keys if self.rng.random() < 0.5 else ())

    def restore(self, trust: Trust, *flags: str) -> Restored | str:
        """Name keys as the errors ask, and check that the result is a state that has existed."""
        members = self.rng.choice((1, 1, 3))
        for _ in range(4):
            result = self.operator.restore(trust, *flags, members=members)
            if not isinstance(result, str):
                self._check_state(result)
                return result
            assert SPECIFIC_ERROR.search(result) or flags, result
            if " is damaged. Delete it" in result:
                self._lose(re.findall(r"\S+/lineage/\S+", result))
            elif (wider := self._add_keys(trust, result)) != trust:
                trust = wider
            else:
                break
        assert FORK not in result or self.needs_choice or self.has_lost_records, result
        return result

    def _add_keys(self, trust: Trust, error: str) -> Trust:
        if not re.search("several keys|known key|another key", error):
            return trust
        if not (trust.keys or trust.secrets) and (secret := self._get_secret()):
            return trust._replace(keys=(derive_key(secret).public_key,))
        known = {secret for secrets in self.secrets.values() for secret in secrets}
        if "fallback_secrets" in error:
            return trust._replace(secrets=tuple(sorted(known.difference(self.leaked))))
        if "--unsigned" in error:
            return trust._replace(unsigned=True)
        keys = {derive_key(secret).public_key for secret in known.difference(self.leaked)}
        keys = {*trust.keys, *keys.intersection(re.findall("[0-9a-f]{64}", error))}
        return trust._replace(keys=tuple(sorted(keys)))

    def _choose(self, command: str, trust: Trust) -> Trust:
        assert self.needs_choice or self.has_lost_records, "one line of history needs a choice"
        before = set(self.store.objects)
        trust = self.operator.choose(command, trust)
        for name in self.store.objects.keys() - before:
            _, clusters, timelines, *_ = json.loads(self.store.objects[name].data)["choice"]
            self.abandoned = {*(f"{cluster:016x}" for cluster in clusters), *timelines}
        return trust

    async def settle(self) -> None:
        """End all faults, and wait until the newest state can be restored, and doctor agrees."""
        self.store.faults = set()
        await self.write()
        database, deadline = self.cluster.database, self.loop.time() + RECOVERY_SECONDS
        while True:
            await asyncio.sleep(NOTICE_SECONDS / 2)
            reports, errors = self.cluster.list_reports(), self.cluster.errors
            restored = self.restore(self._pick_trust())
            is_healthy = [bool(one.full_name) for one in reports if one.taking] == [True]
            if is_healthy and "history:" not in errors and self._is_newest(restored):
                assert not isinstance(restored, str)
                if restored.auth_revision >= database.auth_revision:
                    database.saved_auth_revision, self.needs_choice = database.auth_revision, False
                    return
            print("       ", str(restored)[:300], errors[:300])
            assert self.loop.time() < deadline, (restored, reports)
            self._lose(re.findall(r"(\S+/lineage/\S+) is damaged", errors))
            if "--backup-recipient" in errors:
                await self._pass_recipient()
            for command in re.findall(
                r"kvorumctl backup choose \S+ \S+(?: --signing-key \S+| --unsigned)", errors
            ):
                self._choose(command, Trust())

    async def _pass_recipient(self) -> None:
        assert not self.cluster.flags.recipient, "a member asks for a flag that it has"
        await self.cluster.stop(is_planned=True)
        self.protector.set_flags(self.cluster)
        self.cluster.start()

    # The invariants

    def _check_upload(self, name: str, data: bytes) -> None:
        backup = parse_object_name(name)
        if backup and backup.has_data and backup.timeline != self.forged_timeline:
            self.protector.check_upload(RUNNING_MEMBER.get(), backup, data)

    def _list_backups(self, cluster: int = 0) -> list[BackupObject]:
        backups = filter(None, map(parse_object_name, self.store.objects))
        return [one for one in backups if one.has_data and cluster in (0, one.cluster)]

    def _find_newest_full(self) -> BackupObject:
        [name] = [report.full_name for report in self.cluster.list_reports() if report.taking]
        return next(one for one in self._list_backups() if one.name == name)

    def _check_state(self, restored: Restored) -> None:
        auth_revisions = [
            history.auth_revisions[restored.revision]
            for history in self.histories
            if history.states.get(restored.revision) == restored.records
        ]
        assert auth_revisions, f"no history had this state: {restored}"
        assert self.has_lost_users or restored.auth_revision >= min(auth_revisions), restored
        known = [one for one in self._list_backups() if one.cluster == self.cluster.id]
        assert all(one.last < restored.first_revision for one in known), "revisions are used again"

    def _check_nothing_is_left_out(self, restored: Restored | str) -> None:
        if not isinstance(restored, str):
            for backup in self._list_backups(self.cluster.id):
                is_abandoned = backup.timeline in self.abandoned
                assert backup.last <= restored.revision or is_abandoned, (backup, restored)

    def check_restores(self) -> None:
        restored = self.restore(self._pick_trust())
        self._check_nothing_is_left_out(restored)
        has_backups = bool(self._list_backups(self.cluster.id))
        if has_backups and not (isinstance(restored, str) or self.has_lost_records):
            assert self.cluster.database.states.get(restored.revision) == restored.records
        output, error = self.operator.run(["kvorumctl", "backup", "list", URL, "-w", "json"])
        assert not error or " is damaged. Delete it" in error or "no usable" in error, error
        timelines = json.loads(output or "{}").get("timelines", [])
        offered = [one for one in timelines if int(one.get("begun", 0))]
        for one in self.rng.sample(offered, min(1, len(offered))):
            first = max(
                int(full["revision"]) for full in one["fulls"] if full["time"] == one["begun"]
            )
            line, at = f"{one['cluster']}/{one['name']}", self.rng.randint(first, int(one["last"]))
            result = self.operator.restore(
                Trust(unsigned=True), f"--cluster-id={line}", f"--at={at}"
            )
            # Only the private key shows that two copies have written to an encrypted timeline.
            excuses = [" is damaged. Delete it", *([FORK] if self.operator.identity else [])]
            assert not isinstance(result, str) or any(one in result for one in excuses), result

    def _check_deletion(self, name: str) -> None:
        """Decide from the model, and not from the archive's records, what must be kept."""
        member = RUNNING_MEMBER.get()
        deleter, id, now = member.config.model, int(name[:16], 16), self.loop.unix_time()
        assert id == deleter.id or id in deleter.ancestors, f"{name} is from another line"
        if (backup := parse_object_name(name)) is None or not backup.has_data:
            return
        assert member.service is not None
        if backup.timeline != member.service._writer.chain.timeline:
            assert not self.is_fork_known, f"{name} is deleted during a fork"
            is_abandoned = self.abandoned & {name[:16], backup.timeline}
            assert not is_abandoned or self.has_lost_records, f"{name} was abandoned"
        others = self._list_backups(id)
        assert id == deleter.id or max(one.time for one in others) <= now - 2 * DAY_SECONDS, name
        is_correctable = id != deleter.id and now - deleter.replaced_at[id] < 2 * DAY_SECONDS
        assert not is_correctable, f"{name} is deleted right after the restore"
        policy = parse_retention_policy(deleter.retention)
        assert policy is not None, f"{name} was to be kept forever"
        cutoff = now - policy.keep_all_seconds
        timeline = [one for one in others if one.timeline == backup.timeline]
        fulls = [one for one in timeline if one.kind is BackupObjectKind.FULL]
        if max(one.time for one in timeline) > cutoff and not self.loses_objects:
            newer = [one for one in fulls if one.time <= cutoff and one != backup]
            assert any(
                (one.last, one.sequence) >= (backup.last, backup.sequence) for one in newer
            ) or backup.time <= cutoff < min(one.time for one in fulls), f"{name} is still needed"
        if not (self.needs_choice or self.loses_objects):
            assert backup.name not in self._find_periodic(deleter), f"{name} was promised"

    def _find_periodic(self, cluster: ModelCluster, signer: str | None = None) -> set[str]:
        policy, line = parse_retention_policy(cluster.retention), cluster.ancestors | {cluster.id}
        fulls = [
            one
            for one in self._list_backups()
            if one.kind is BackupObjectKind.FULL and one.cluster in line
            if signer in (None, one.signer)
            if not self.abandoned & {f"{one.cluster:016x}", one.timeline}
            if not any(name.startswith(one.timeline) for name in self.abandoned)
        ]
        names = set[str]()
        for count, period in policy.periodic if policy else ():
            firsts: dict[str, str] = {}
            for one in sorted(fulls, key=lambda one: (one.time, one.name)):
                firsts.setdefault(f"{datetime.fromtimestamp(one.time, UTC):{period}}", one.name)
            names.update(list(firsts.values())[-count:])
        return names

    async def check_old_backups_expire(self) -> None:
        """After three idle months, only the current cluster and abandoned lines are left."""
        policy = parse_retention_policy(self.cluster.retention)
        if policy is None or self.store.has_locks:
            return
        for days in (31, 31, 31, *[1] * 12):
            self.loop.skipped += days * DAY_SECONDS
            await asyncio.sleep(20)
        line, now = self.cluster.ancestors | {self.cluster.id}, self.loop.unix_time()
        # Backups with an earlier key do not displace those with the current one.
        signer = self._find_newest_full().signer
        periodic = self._find_periodic(self.cluster) | self._find_periodic(self.cluster, signer)
        cutoff = now - policy.keep_all_seconds - 2 * DAY_SECONDS
        left = [
            one.display_name
            for one in self._list_backups()
            if one.cluster in line and one.time < cutoff and one.name not in periodic
            if not any(
                name.startswith((f"{one.cluster:016x}", one.timeline)) for name in self.abandoned
            )
            if one.signer[:8] in self._list_remembered_keys()
        ]
        assert self.has_lost_records or not left, left
        clusters = {int(name[:16], 16) for name in self.store.objects}
        empty = {id for id in clusters & self.cluster.ancestors if not self._list_backups(id)}
        assert self.loses_objects or not empty, empty

    def _list_remembered_keys(self) -> set[str]:
        """A key is forgotten if all members that knew it are lost before they could record it."""
        [member] = [one for one in self.cluster.members if one.build_report().taking]
        assert member.service is not None
        writer = member.service._writer
        return {key[:8] for key in (writer.archive.key, *writer.recorder.lineage.keys)}

    async def check_idle_requests(self) -> None:
        for member in self.cluster.list_running():
            assert member.service is not None
            backups = member.service._scheduler
            backups._full_interval = DAY_SECONDS
        await asyncio.sleep(NOTICE_SECONDS)
        self.store.requests.clear()
        await asyncio.sleep(120)
        clusters = {int(name[:16], 16) for name in self.store.objects}
        without_backups = [id for id in clusters if not self._list_backups(id)]
        assert self.store.requests.total() <= 6 + 2 * len(without_backups), self.store.requests
