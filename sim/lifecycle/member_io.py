"""Replaces the functions with which nodes and ``kvorumctl recover`` create and run members."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from kvorum.backup.lineage import Ancestor
from kvorum.common.types import MemberID
from kvorum.member.bootstrap.initial_cluster import InitialCluster, build_initial_cluster
from kvorum.member.membership import ClusterMember
from kvorum.member.server.errors import MemberRemovedError
from kvorum.provisioning.archive_restore import RestorePlan
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.survey import LogEnd, MemberFinder, Survey, SurveyedMember
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.members import TICK_SECONDS, Members, RunningMember
from sim.lifecycle.world import Log, MemberData, Volume


class MemberIO:
    def __init__(self, members: Members, archive: Archive, checker: Checker) -> None:
        self._members, self._archive, self._checker = members, archive, checker
        self._world = members.world

    @property
    def _volume(self) -> Volume:
        return self._world.process.machine.volume

    def _pause(self) -> None:
        self._world.sleep(self._world.rng.random())
        self._world.maybe_crash()

    def secure_new_cluster(self, *_: object) -> None:
        config = self._world.process.config
        if self._volume.data is None:
            token = config["initial-cluster-token"]
            cluster = build_initial_cluster(config["initial-cluster"], config["name"], token)
            log = Log(1, members=tuple(cluster.initial_members()))
            self._volume.data = MemberData(cluster.cluster_id, cluster.local_id, log)
            self._checker.on_founding(self._volume.data, "", None)
        if self._run(is_private=True).is_removed:
            raise MemberRemovedError

    def restore(
        self, _: object, plan: RestorePlan, cluster: InitialCluster, *__: object, password_hash: str
    ) -> None:
        self._pause()
        source = self._archive.download(plan, cluster.cluster_id)
        members, removed = tuple(cluster.initial_members()), source.removed | {plan.cluster}
        log = Log(1, plan.first_revision, source.writes, members, removed)
        self._volume.data = MemberData(cluster.cluster_id, cluster.local_id, log, has_served=False)
        self._checker.on_founding(
            self._volume.data, password_hash, self._archive.writes_at_plan[plan]
        )

    def store_first_backup(self, *_: object) -> None:
        self._pause()
        assert self._volume.data is not None
        self._archive.list_clusters()  # this fails if the archive is down
        self._archive.upload(self._volume.data)

    def start_from_args(self, _: object, on_error: Callable[[Any], None], __: object) -> int:
        data, remotes = self._volume.data, tuple[ClusterMember, ...]()
        try:
            if data is None:
                remotes = self._join()
            elif not data.has_served and self._world.process.options.backup_to:
                self.store_first_backup()
        except SetupError as error:
            on_error(SimpleNamespace(error=str(error)))
            return 1
        self._run(is_private=False, remotes=remotes)
        return 0

    def _join(self) -> tuple[ClusterMember, ...]:
        self._pause()
        process = self._world.process
        urls = sorted(
            item.partition("=")[2] for item in process.config["initial-cluster"].split(",")
        )
        for peer in filter(None, (self._members.find(process, url) for url in urls)):
            members = {one.peer_urls[0]: one for one in peer.data.log.members}
            own = members.get(process.config["initial-advertise-peer-urls"])
            if sorted(members) == urls and own and not own.name:
                self._volume.data = MemberData(peer.data.cluster, own.id, Log())
                return peer.data.log.members
        raise SetupError("the member list has changed")

    def _run(self, *, is_private: bool, remotes: tuple[ClusterMember, ...] = ()) -> RunningMember:
        process, data = self._world.process, self._volume.data
        assert data is not None
        self._pause()
        if data.log.writes and self._world.rng.random() < 0.3:
            self._world.sleep(self._world.rng.uniform(0, 8))  # a large database loads slowly
        data.has_served = True
        member = self._members.running[process] = RunningMember(process, data, is_private, remotes)
        member.is_removed = data.member in data.log.removed
        while not (member.is_removed or (is_private and member.is_published)):
            self._world.sleep(TICK_SECONDS)
        member.leader = None
        del self._members.running[process]
        return member

    def survey_cluster(self, _: object, find_members: MemberFinder) -> Survey:
        data = self._volume.data
        if data is None or not data.has_wal:
            raise SetupError("there is no member's log")
        surveyed = [self._survey(member) for member in find_members(list(data.log.members))]
        return Survey(LogEnd(data.cluster, data.member, (0, data.log.last_index)), surveyed)

    def _survey(self, member: ClusterMember) -> SurveyedMember:
        found, own = self._members.find(self._world.process, member.peer_urls[0]), self._volume.data
        if found and own and found.data.cluster != own.cluster:
            return SurveyedMember(member, found.data.cluster)
        if found is None or 0 < member.id != found.id:
            return SurveyedMember(member)
        last_entry = 0, found.data.log.last_index
        return SurveyedMember(member, found.data.cluster, last_entry, found.leader is not None)

    def recover(self, _: object, __: object, former: int, token: str, revision_bump: int) -> None:
        world, old, state = self._world, self._volume.data, self._volume.state
        assert old is not None
        assert state is not None
        was_serving = any(one.data.cluster == former for one in self._members.list_leaders())
        if running := world.process.machine.process:
            running.is_alive = False
        url = f"https://{state.address.replace(':2379', ':2380')}"
        own = ClusterMember(MemberID(world.rng.getrandbits(48)), (url,), state.name)
        removed = old.log.removed | {former}
        log = Log(1, old.log.revision + revision_bump, old.log.writes, (own,), removed)
        new = MemberData(
            world.rng.getrandbits(48), own.id, log, has_served=False, recovered_as=token
        )
        self._volume.data, self._volume.discarded = new, old
        archived = self._archive.clusters.get(former)
        given_up = max(old.log.revision, archived.last_revision if archived else 0)
        self._archive.record_successor(new.cluster, Ancestor(former, given_up))
        self._checker.on_recovery(old, new, was_serving=was_serving)
