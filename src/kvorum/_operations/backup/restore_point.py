"""Decide what a restore returns. Every command that reads backups asks `find_restore_point`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from kvorum._common.shell_commands import format_command
from kvorum._operations.backup.advice import Advice, Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import (
    Catalog,
    read_catalog,
    read_catalog_with_only_key,
    read_rival,
)
from kvorum._operations.backup.compression_encryption import list_recipients
from kvorum._operations.backup.errors import BackupError, EmptyArchiveError, NoMatchingBackupError
from kvorum._operations.backup.first_revision import choose_first_revision
from kvorum._operations.backup.history import History, Pin
from kvorum._operations.backup.lineage import (
    Ancestor,
    ArchivedCluster,
    Lineage,
    Setting,
    find_highest_revision,
    merge_lineages,
)
from kvorum._operations.backup.merged_view import MergedBackupView, ViewScope
from kvorum._operations.backup.origin import Origin
from kvorum._operations.backup.protection import (
    check_against_rival,
    inherit_recipient,
    is_newest_encrypted,
)
from kvorum._operations.backup.signing import ANY_KEY
from kvorum._operations.backup.timelines import (
    RestoreChain,
    Timeline,
    find_restore_chain,
)


class RestoreRequest(NamedTuple):
    """What the user has named. Without ``keys``, the archive's only key is trusted. Without ``at``,
    a revision or a time, the newest state is returned."""

    caller: Caller
    keys: Collection[str] = ()
    cluster: int = 0
    timeline: str = ""
    at: int | datetime | None = None
    pin: Pin | None = None
    private_keys: Sequence[str] = ()
    """See `Archive`."""


class RestorePoint(NamedTuple):
    """A revision in a timeline. With ``is_newest``, nothing in the timeline may be left out."""

    timeline: Timeline
    revision: int
    is_newest: bool
    history: History
    line: ArchivedCluster
    """The last cluster in the line of history. The timeline may belong to one of its ancestors."""
    highest_revision: int
    """A restored cluster must start above this."""
    sequence: int
    """Later backups were not known when this point was chosen."""
    rival: Setting
    """The latest recipient under other keys, and in other clusters: see `protection`."""

    @property
    def chain(self) -> RestoreChain:
        """The objects to read. Raises NoMatchingBackupError."""
        return find_restore_chain(self.timeline, None if self.is_newest else self.revision)

    def choose_first_revision(self, min_bump: int = 0) -> int:
        """Return the revision at which a cluster that is restored now starts."""
        # The highest revision may be from another line, or only be recorded in a choice.
        catalog = self.history.advice.catalog
        newest = max(catalog.choice.number // 1000, *(one.last_time for one in catalog.clusters))
        # Those times are rounded down.
        return choose_first_revision(self.highest_revision + min_bump, newest + 1)

    def make_origin(self) -> Origin:
        """Return what a cluster that is restored from here records. It replaces only the writes
        that are restored, or knowingly given up."""
        line, catalog, revision = self.line, self.history.advice.catalog, self.revision
        if not self.is_newest:
            backups = [one for listing in catalog.get_listings(line.id) for one in listing.trusted]
            backups += catalog.get_untrusted(line.id)
            known = max((one.last for one in backups if one.sequence <= self.sequence), default=0)
            revision = min(known, line.last_revision, self.highest_revision)
        source, keys = (
            Ancestor(line.id, revision, line.last_sequence),
            set(catalog.keys) - {ANY_KEY},
        )
        archived = self.history.lineage
        added = Lineage((source,), archived.choice, archived.divergences, tuple(keys))
        lineage = merge_lineages(line.lineage, added)
        return Origin(lineage._replace(recipient=self._inherit_recipient()), line.id)

    def make_copy_origin(self) -> Origin:
        """Return the origin of a cluster that replaces nothing, but needs the same protection."""
        retention = self.line.lineage.retention
        return Origin(Lineage(recipient=self._inherit_recipient(), retention=retention))

    def _inherit_recipient(self) -> Setting:
        catalog, chain = self.history.advice.catalog, self.chain
        backups = [one for listing in catalog.get_listings(self.line.id) for one in listing.trusted]
        is_encrypted = any(one.is_encrypted for one in (chain.full, *chain.changes))
        is_encrypted |= is_newest_encrypted(backups)
        is_encrypted |= is_newest_encrypted(backups + catalog.get_untrusted(self.line.id))
        archive = self.history.advice.archives[0]
        inherited = inherit_recipient(
            self.line.lineage.recipient,
            list_recipients(archive.identity, archive.private_keys),
            is_trusted=catalog.is_authentic,
            is_encrypted=is_encrypted,
        )
        return check_against_rival(inherited, self.rival)

    @contextmanager
    def open_view(
        self, prefix: bytes = b"", *, keep_history: bool = False
    ) -> Iterator[tuple[MergedBackupView, Path]]:
        """Provide the keys with a prefix, and the file of the full backup. This blocks. Raises
        BackupError and BoltError."""
        loader = self.history.make_loader(self.timeline)
        scope = ViewScope(self.revision, 0 if keep_history else self.revision, prefix)
        with (
            self.history.suggest_cutoff(loader.corrupt, below=self.revision + 1),
            loader.open_merged_view(self.timeline, scope, is_newest=self.is_newest) as view,
        ):
            yield view, loader.local_path(view.full)


async def find_restore_point(
    archives: Sequence[Archive], request: RestoreRequest, directory: Path
) -> RestorePoint:
    """Find the line of history, and the point in it. ``directory`` is for downloads.

    Raises EmptyArchiveError, NoMatchingBackupError if the backups do not reach that point, and
    BackupError if the user has to name a key or choose a line.
    """
    if request.keys:
        catalog = await read_catalog(archives, request.keys)
    else:
        catalog = await read_catalog_with_only_key(archives, request.cluster)
    try:
        point = await _find_in_catalog(
            Advice(archives, catalog, request.caller), request, directory
        )
    except NoMatchingBackupError as error:
        if foreign := catalog.describe_foreign(request.cluster):
            raise error.with_advice(f"Not all backups were considered, because {foreign}") from None
        raise
    if not isinstance(request.at, int):  # a revision names its state
        _check_nothing_foreign_is_newer(catalog, point, request)
    return point


def _check_nothing_foreign_is_newer(
    catalog: Catalog, point: RestorePoint, request: RestoreRequest
) -> None:
    """A cutoff overrules only what was in the archive when the operator chose it."""
    is_cut_off = request.at is None and not point.is_newest
    chosen_at = (catalog.choice.number + 1) / 1000 if is_cut_off else 0
    if foreign := catalog.describe_foreign(request.cluster, point.chain.full, chosen_at):
        raise BackupError(f"the restore could miss later writes, because {foreign}")


async def _find_in_catalog(
    advice: Advice, request: RestoreRequest, directory: Path
) -> RestorePoint:
    catalog = advice.catalog
    cluster = line = _find_line(advice, request.cluster)
    if request.at and not request.timeline:
        cluster = _find_ancestor(catalog, line, request.at)
    if not cluster.trusted_revision:
        raise BackupError(
            f"no backup of cluster {cluster.id:x} is signed with a known key."
            f" {advice.describe_key(cluster.id)}"
        )
    history = History(advice, cluster.id, directory)
    await history.compare(with_abandoned=bool(request.timeline))
    history.select(request.timeline, request.pin)
    timeline, revision, is_newest = await history.find(request.at)
    highest = find_highest_revision(
        catalog.clusters, catalog.choice, with_untrusted=bool(request.cluster)
    )
    sequence, was_newest = request.pin or (max(timeline.last_sequence, line.last_sequence), False)
    if was_newest:
        timeline, is_newest = timeline.cut(revision), True
    rival = await _find_rival(catalog, line)
    return RestorePoint(timeline, revision, is_newest, history, line, highest, sequence, rival)


async def _find_rival(catalog: Catalog, line: ArchivedCluster) -> Setting:
    ancestors, rival = line.family - {line.id}, Setting()
    for archive, listing, lineage, _ in catalog.directories:
        if listing.cluster not in ancestors:
            unsigned = [record for record in listing.records if not record.key]
            unread = await read_rival(archive, listing.untrusted_records + unsigned)
            rival = max(rival, lineage.recipient, unread)
    return rival


def _find_line(advice: Advice, named: int) -> ArchivedCluster:
    catalog = advice.catalog
    if named and (cluster := catalog.find_cluster(named)):
        return cluster
    if not catalog.clusters:
        raise EmptyArchiveError("there are no backups here")
    if named:
        command = format_command("kvorumctl", "backup", "list", advice.archives[0].url)
        raise NoMatchingBackupError(
            f"there are no backups of cluster {named:x}. To see the clusters, run: {command}"
        )
    if len(catalog.lines) == 1 and not catalog.is_choice_outdated:
        return catalog.lines[0]
    offered = catalog.lines or catalog.clusters  # there are none if the chosen one was deleted
    if catalog.is_choice_outdated:
        offered = [
            one for one in catalog.clusters if one in offered or one.id in catalog.choice.clusters
        ]
    lines: list[ArchivedCluster | Timeline] = []
    for cluster in offered:
        lines += History(advice, cluster.id, Path()).find_candidates() or [cluster]
    raise BackupError(advice.describe_fork(lines))


def _find_ancestor(catalog: Catalog, line: ArchivedCluster, at: int | datetime) -> ArchivedCluster:
    """Return the cluster in a line that was the current one at a revision or a time."""
    order = {one.cluster: one.revision for one in line.lineage.ancestors}
    ancestors = [one for one in catalog.clusters if one.id in order]
    family = [*sorted(ancestors, key=lambda one: order[one.id]), line]
    if isinstance(at, int):
        return next((one for one in family if at <= order.get(one.id, 0)), line)
    return next((one for one in reversed(family) if one.created <= at.timestamp()), family[0])
