"""``kvorumctl recover``, with its real decisions."""

from __future__ import annotations

from kvorum._cli.ctl import recover
from kvorum._common.types import MemberID
from kvorum._hosting.autocluster.bootstrap_protocol import RECOVERY_ID_BYTES
from kvorum._hosting.autocluster.inspection import JoinInspection
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.survey import LogEnd, Survey, SurveyedMember
from kvorum._member.membership import ClusterMember
from kvorum._operations.backup.lineage import Ancestor
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.members import Members
from sim.lifecycle.node_io import SimulatedIO
from sim.lifecycle.world import Log, MemberData, Volume


class Recovery:
    def __init__(
        self, io: SimulatedIO, members: Members, archive: Archive, checker: Checker
    ) -> None:
        self._io, self._members, self._archive, self._checker = io, members, archive, checker
        self._world = members.world

    @property
    def _volume(self) -> Volume:
        return self._world.process.machine.volume

    def run(self) -> None:
        """Run the command with ``--yes``. Raises `SetupError`."""
        directory, state, data = self._io.open_directory(""), self._volume.state, self._volume.data
        if state is None or data is None or not data.has_wal:
            raise SetupError("there is no member's log")
        join = JoinInspection(directory, state, self._io.call_nodes)
        surveyed = [self._survey(member) for member in join.find_members(list(data.log.members))]
        survey = Survey(LogEnd(data.cluster, data.member, (0, data.log.last_index)), surveyed)
        presences = recover.find_presences(survey, join)
        if not recover.is_recovered(survey, directory.recovery, join):
            recover.check_recovery_needed(survey, presences, directory)
            token, bump = recover.choose_successor(join, self._io.make_token(RECOVERY_ID_BYTES))
            self._recover(data.cluster, token, bump)

    def _survey(self, member: ClusterMember) -> SurveyedMember:
        found, own = self._members.find(self._world.process, member.peer_urls[0]), self._volume.data
        if found and own and found.data.cluster != own.cluster:
            return SurveyedMember(member, found.data.cluster)
        if found is None or 0 < member.id != found.id:
            return SurveyedMember(member)
        last_entry = 0, found.data.log.last_index
        return SurveyedMember(member, found.data.cluster, last_entry, found.leader is not None)

    def _recover(self, former: int, token: str, revision_bump: int) -> None:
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
