"""Decide which of the clusters in an archive is the current one. This module does no I/O.

A restore or a recovery creates a *successor* with a new ID, which records how far it replaces each
of its *ancestors*. A cluster that no other one replaces is the end of a *line of history*. Normally
there is one. If there are several, the history has *forked*, and an operator has to choose.

Backups without a trusted signature can stop a restore, but never decide what it returns.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

REVISION_BUMP: Final = 1_000_000_000
"""More revisions than the lost cluster can have written after its data was saved."""
_MAX_PLAUSIBLE_REVISION: Final = 1 << 52
"""A higher revision without a trusted signature is forged. If a cluster continued above it, it
could run out of revisions."""


class Ancestor(NamedTuple):
    """A cluster whose writes up to ``revision`` were restored, or knowingly given up. A backup
    with a higher ``sequence`` shows that it is still running."""

    cluster: int
    revision: int
    sequence: int = 0


class Cutoff(NamedTuple):
    """An operator has given up the writes after ``revision``, which cannot be read or verified.
    This applies as long as ``timeline`` has no backup with a higher number than ``sequence``."""

    timeline: str = ""
    revision: int = 0
    sequence: int = 0


class Choice(NamedTuple):
    """An operator's decision for one line of history. The highest ``number`` applies. Restores
    ignore the *abandoned* ``clusters`` and ``timelines``, whatever they write later."""

    number: int = 0
    clusters: tuple[int, ...] = ()
    timelines: tuple[str, ...] = ()
    highest_revision: int = 0
    """The highest revision of any line. A restore may lack the keys to verify the others."""
    cutoff: Cutoff = Cutoff()


class Divergence(NamedTuple):
    """``other`` has writes that the cluster of ``timeline`` lacks: see `forks`."""

    timeline: str
    other: str


class Setting(NamedTuple):
    """One of the settings in `protection`. The highest ``number`` applies, and 0 means that nobody
    has chosen a value."""

    number: int = 0
    value: str = ""


class Lineage(NamedTuple):
    """What a cluster records in the archive. It repeats what its ancestors have recorded, because
    a later restore may lack their keys or their archive."""

    ancestors: tuple[Ancestor, ...] = ()
    choice: Choice = Choice()
    divergences: tuple[Divergence, ...] = ()
    keys: tuple[str, ...] = ()
    """The line's other keys. The cluster deletes their expired backups, but a restore does not
    trust them: a key is usually replaced because somebody else may have it."""
    recipient: Setting = Setting()
    retention: Setting = Setting()
    with_known_retention: tuple[int, ...] = ()
    """The clusters that would have recorded their retention, if it was not the default. The others
    may have promised to keep their backups for any time."""


class ArchivedCluster(NamedTuple):
    """A cluster with backups. Times are in seconds since 1970."""

    id: int
    created: int
    last_time: int
    last_revision: int
    last_sequence: int
    """These two cover all of its backups, except those of abandoned timelines."""
    trusted_revision: int
    """The highest revision with a trusted signature, or 0."""
    lineage: Lineage = Lineage()
    """Its records with a trusted signature."""
    has_diverged: bool = False
    """Whether its own timelines have forked."""

    @property
    def family(self) -> set[int]:
        """The IDs of the cluster and its ancestors."""
        return {self.id, *(ancestor.cluster for ancestor in self.lineage.ancestors)}


def parse_lineage(fields: Any) -> Lineage:
    """Convert a lineage from JSON. Raises KeyError, TypeError and ValueError."""
    number, clusters, timelines, revision, (timeline, *cutoff) = fields["choice"]
    cutoff = Cutoff(*_check_texts([timeline]), *_check_numbers(cutoff))
    number, revision = _check_numbers([number, revision], _MAX_PLAUSIBLE_REVISION)
    return Lineage(
        tuple(Ancestor(*_check_numbers(ancestor)) for ancestor in fields["ancestors"]),
        Choice(number, _check_numbers(clusters), _check_texts(timelines), revision, cutoff),
        tuple(Divergence(*_check_texts(pair)) for pair in fields["divergences"]),
        _check_texts(fields["keys"]),
        # The first version of the record ends here.
        _parse_setting(*fields.get("recipient", Setting())),
        _parse_setting(*fields.get("retention", Setting())),
        _check_numbers(fields.get("with_known_retention", ())),
    )


def _parse_setting(number: Any, value: Any) -> Setting:
    if not isinstance(value, str):
        raise ValueError("invalid setting")
    _check_numbers([number], _MAX_PLAUSIBLE_REVISION)
    return Setting(number, value)


def _check_numbers(values: Any, limit: int = 1 << 64) -> tuple[Any, ...]:
    if not all(isinstance(value, int) and 0 <= value < limit for value in values):
        raise ValueError("invalid number")
    return tuple(values)


def _check_texts(values: Any) -> tuple[Any, ...]:
    if not all(re.fullmatch(r"[\w.-]{0,64}", value, re.ASCII) for value in values):
        raise ValueError("invalid text")
    return tuple(values)


def merge_lineages(*lineages: Lineage) -> Lineage:
    """Combine records, such as those of several founding members."""
    ancestors = sorted(ancestor for one in lineages for ancestor in one.ancestors)
    return Lineage(
        tuple({ancestor.cluster: ancestor for ancestor in ancestors}.values()),
        max((one.choice for one in lineages), default=Choice()),
        tuple(sorted({pair for one in lineages for pair in one.divergences})),
        tuple(sorted({key for one in lineages for key in one.keys})),
        max((one.recipient for one in lineages), default=Setting()),
        max((one.retention for one in lineages), default=Setting()),
        tuple(sorted({cluster for one in lineages for cluster in one.with_known_retention})),
    )


def find_lines(
    clusters: Sequence[ArchivedCluster], choice: Choice, *, has_key: bool
) -> list[ArchivedCluster]:
    """Return the last cluster of each line of history. With ``has_key``, the caller has named the
    keys to trust, so clusters with other keys that had stopped before are ignored."""
    kept = [cluster for cluster in clusters if cluster.id not in choice.clusters]
    replaced = find_replaced([one for one in kept if one.trusted_revision], clusters)
    ends = [cluster for cluster in kept if cluster.id not in replaced]
    trusted = [cluster for cluster in ends if cluster.trusted_revision]
    if not (has_key and trusted):
        return ends
    return [
        cluster
        for cluster in ends
        if cluster in trusted or any(_may_be_related(cluster, one, clusters) for one in trusted)
    ]


def _may_be_related(
    untrusted: ArchivedCluster, other: ArchivedCluster, clusters: Sequence[ArchivedCluster]
) -> bool:
    """Whether a cluster with an unknown key may have been restored from the line of ``other``, or
    has run beside it."""
    family = other.family
    return (
        untrusted.id in family
        or any(untrusted.last_time >= one.created for one in clusters if one.id in family)
        or is_bumped(untrusted.last_revision, other.trusted_revision)
    )


def is_bumped(revision: int, earlier: int) -> bool:
    """Whether a restore lies between two revisions, even if the old cluster has continued."""
    return revision - earlier > REVISION_BUMP // 2


def find_replaced(
    successors: Iterable[ArchivedCluster], clusters: Sequence[ArchivedCluster]
) -> set[int]:
    """Return the ancestors of these clusters that have backed up nothing since."""
    by_id = {cluster.id: cluster for cluster in clusters if not cluster.has_diverged}
    return {
        id
        for successor in successors
        for id, revision, sequence in successor.lineage.ancestors
        if id in by_id
        and by_id[id].last_revision <= revision
        and by_id[id].last_sequence <= sequence
    }


def find_highest_revision(
    clusters: Sequence[ArchivedCluster], choice: Choice, *, with_untrusted: bool = False
) -> int:
    """Return the revision above which a restored cluster must start. Untrusted backups count only
    if an operator has overruled them."""
    untrusted = [one.last_revision for one in clusters if with_untrusted]
    return max(
        choice.highest_revision,
        *(cluster.trusted_revision for cluster in clusters),
        *(revision for revision in untrusted if revision <= _MAX_PLAUSIBLE_REVISION),
    )


def choose_cluster(
    clusters: Sequence[ArchivedCluster], earlier: Choice, chosen: ArchivedCluster, now: float
) -> Choice:
    """Return the choice that makes ``chosen`` the current cluster. The ancestors that it replaces
    are not abandoned, so if one of them runs again, that is a new fork."""
    others = {cluster.id for cluster in clusters} - find_replaced([chosen], clusters)
    return Choice(
        max(earlier.number + 1, int(now * 1000)),  # earlier choices may have an unknown key
        tuple(sorted(others.union(earlier.clusters) - {chosen.id})),
        earlier.timelines,
        find_highest_revision(clusters, earlier, with_untrusted=True),
    )
