"""Turns what earlier releases have recorded or inferred about restores, forks and choices into
today's lineage records. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations
from typing import Any, NamedTuple

from kvorum._operations.backup.lineage import (
    Ancestor,
    Choice,
    Cutoff,
    Divergence,
    Lineage,
    is_bumped,
    merge_lineages,
)
from kvorum._operations.backup.object_names import BackupObject, parse_timeline_start
from kvorum._operations.backup.timelines import group_into_timelines


class EarlierCluster(NamedTuple):
    """``backups`` are the converted ones, and ``records`` its authentic records, as parsed JSON.
    The records count even if there are no backups."""

    backups: Sequence[BackupObject]
    records: Sequence[Any]
    unordered_timelines: set[str]
    """Those of versions 1 and 2."""

    @property
    def last_revision(self) -> int:
        return max(backup.last for backup in self.backups)

    @property
    def created(self) -> int:
        return parse_timeline_start(min(backup.timeline for backup in self.backups))

    @property
    def last_write(self) -> int:
        """When it backed up its last revision for the first time."""
        return min((-backup.last, backup.time) for backup in self.backups)[1]


def convert_lineages(clusters: Mapping[int, EarlierCluster]) -> dict[int, Lineage]:
    """Return a record for each cluster. Raises KeyError, TypeError and ValueError."""
    choice = _convert_choices([record for one in clusters.values() for record in one.records])
    with_backups = {id: one for id, one in clusters.items() if one.backups}
    sequences = {id: max(b.sequence for b in one.backups) for id, one in with_backups.items()}
    lineages = {}
    for id, cluster in clusters.items():
        recorded = [pair for record in cluster.records for pair in record["ancestors"]]
        inferred = _infer_ancestors(cluster, with_backups) if cluster.backups else ()
        ancestors = [
            Ancestor(ancestor, revision, sequences.get(ancestor, 0))
            for ancestor, revision in recorded or inferred
        ]
        pairs = [pair for record in cluster.records for pair in record.get("divergences", ())]
        divergences = *(Divergence(*pair) for pair in pairs), *_find_rollbacks(cluster)
        lineages[id] = merge_lineages(Lineage(tuple(ancestors), choice, divergences))
    return lineages


def _infer_ancestors(
    cluster: EarlierCluster, clusters: Mapping[int, EarlierCluster]
) -> Iterator[tuple[int, int]]:
    """Without a record, the jump in revisions showed a restore. An ancestor that went on writing
    was not replaced."""
    for id, other in clusters.items():
        is_before = other.created <= cluster.created
        if is_before and is_bumped(cluster.last_revision, other.last_revision):
            yield id, other.last_revision if other.last_write <= cluster.created else 0


def _find_rollbacks(cluster: EarlierCluster) -> Iterator[Divergence]:
    """At first, a restore preferred the latest timeline, and not the longest. Where those differ,
    an operator has to choose."""
    for later, other in permutations(group_into_timelines(cluster.backups), 2):
        is_behind = later.end_time > other.end_time and later.last_revision < other.last_revision
        if is_behind and later.name in cluster.unordered_timelines:
            yield Divergence(later.name, other.name)


def _convert_choices(records: Sequence[Any]) -> Choice:
    """There was one choice between clusters, and one between each cluster's timelines."""
    choices = [choice for record in records for choice in record["choices"]]
    by_cluster = defaultdict[int, list[Any]](list)
    for record in records:
        for cluster, *choice in record.get("timeline_choices", ()):
            by_cluster[cluster].append(choice)
    if not (choices or by_cluster):
        return Choice()
    latest = _select_latest(choices)
    timelines, cutoffs = set[str](), [Cutoff()]
    for group in map(_select_latest, by_cluster.values()):
        timelines |= _intersect([choice[1] for choice in group])
        if len(agreed := {Cutoff(*one[2]) if one[2:] else Cutoff() for one in group}) == 1:
            cutoffs += agreed
    return Choice(
        max((number for number, *_ in latest), default=1),
        tuple(sorted(_intersect([abandoned for _, _, abandoned, _ in latest]))),
        tuple(sorted(timelines)),
        max((revision for *_, revision in latest), default=0),
        max(cutoffs),  # that of the latest timeline, because the others were restored since
    )


def _select_latest(choices: Sequence[Any]) -> list[Any]:
    """Each choice starts with its number."""
    highest = max((choice[0] for choice in choices), default=0)
    return [choice for choice in choices if choice[0] == highest]


def _intersect(groups: Sequence[Any]) -> set[Any]:
    """If choices were made at the same time, only what they agree on applied."""
    return set(groups[0]).intersection(*groups) if groups else set()
