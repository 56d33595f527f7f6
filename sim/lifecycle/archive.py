"""A model of the archive, on which the real decisions of `lineage` run. It has no signatures."""

from __future__ import annotations

from kvorum._hosting.provisioning.archive_restore import RestorePlan
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup import lineage
from kvorum._operations.backup.lineage import Ancestor, ArchivedCluster, Choice, Lineage
from sim.lifecycle.world import Log, MemberData, World


class Archive:
    def __init__(self, world: World) -> None:
        self._world = world
        self.is_reachable = True
        self.clusters: dict[int, ArchivedCluster] = {}
        self.writes = 0
        """All writes that any backup has."""
        self.writes_at_plan: dict[RestorePlan, int] = {}
        self.lineages: dict[int, Lineage] = {}
        """What each new cluster records with its first backup."""
        self._choice = Choice()
        self._backups: dict[tuple[int, int], Log] = {}

    def list_clusters(self) -> list[ArchivedCluster]:
        if not self.is_reachable:
            raise SetupError("the archive is not responding")
        return list(self.clusters.values())

    def upload(self, data: MemberData) -> None:
        now, revision = int(self._world.now), data.log.revision
        old = self.clusters.get(data.cluster)
        if not self.is_reachable or (old and old.last_revision >= revision):
            return
        recorded = old.lineage if old else self.lineages.get(data.cluster, Lineage())
        created = old.created if old else now
        self.clusters[data.cluster] = ArchivedCluster(
            data.cluster, created, now, revision, 0, revision, recorded
        )
        self._backups[data.cluster, revision] = data.log
        self.writes |= data.log.writes

    def _find_lines(self) -> list[ArchivedCluster]:
        return lineage.find_lines(self.list_clusters(), self._choice, has_key=True)

    def plan_restore(self, remembered: int) -> RestorePlan | None:
        if not (clusters := self.list_clusters()):
            if remembered:
                raise SetupError("the archive has no backups of the remembered cluster")
            return None
        if len(lines := self._find_lines()) != 1:
            raise SetupError(f"the archive has {len(lines)} lines of history")
        (line,) = lines
        if remembered and remembered not in line.family:
            raise SetupError("the archive does not continue the remembered cluster")
        first = lineage.find_highest_revision(clusters, self._choice) + lineage.REVISION_BUMP
        plan = RestorePlan(line.id, "", line.last_revision, 0, 0, first, "")
        self.writes_at_plan[plan] = self.writes
        return plan

    def download(self, plan: RestorePlan, successor: int) -> Log:
        self.list_clusters()  # this fails if the archive is down
        self.record_successor(successor, Ancestor(plan.cluster, plan.revision))
        return self._backups[plan.cluster, plan.revision]

    def record_successor(self, successor: int, source: Ancestor) -> None:
        former = self.clusters.get(source.cluster)
        inherited = former.lineage if former else self.lineages.get(source.cluster, Lineage())
        self.lineages[successor] = lineage.merge_lineages(inherited, Lineage((source,)))

    def choose_line(self) -> Log:
        """Resolve a fork, and return the newest backup of the line that was chosen."""
        chosen = self._world.rng.choice(self._find_lines())
        clusters, now = self.list_clusters(), self._world.now
        self._choice = lineage.choose_cluster(clusters, self._choice, chosen, now)
        return self._backups[chosen.id, chosen.last_revision]
