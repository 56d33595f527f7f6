"""The steps of an archive's conversion, in an order that is safe to interrupt.

Records come first, then the copies, and only then are the originals deleted. Until an original has
its copy, a restore that could need it stops: see `kvorum._operations.backup.foreign_objects`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvorum._common.progress import report_phase
from kvorum._common.stored_formats import describe_later
from kvorum._hosting.upgrade.archives.copying import Copier
from kvorum._hosting.upgrade.archives.inventory import (
    Inventory,
    SignatureOptions,
    authenticate,
    take_inventory,
)
from kvorum._hosting.upgrade.archives.lineages import EarlierCluster, convert_lineages
from kvorum._hosting.upgrade.archives.renaming import (
    Copy,
    get_writer,
    plan_copies,
    plan_damage_markers,
)
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import store_lineage
from kvorum._operations.backup.errors import ArchiveAccessError, CorruptBackupError
from kvorum._operations.backup.foreign_objects import describe_foreign
from kvorum._operations.backup.lineage import Lineage, parse_lineage
from kvorum._operations.backup.listing import KEYS_DIRECTORY, BackupListing, list_backups
from kvorum._operations.backup.object_names import BackupObjectKind
from kvorum._operations.backup.signing import encode_digest


class _Cluster(NamedTuple):
    inventory: Inventory
    listing: BackupListing
    """Its objects of today's format that have the new key."""
    copies: list[Copy]


async def upgrade_archive(
    archive: Archive, options: SignatureOptions, report: Callable[[str], None]
) -> None:
    """Raises UpgradeError, BackupError and OSError. The same call then continues."""
    archive.signer = options.signer
    found = await _take_inventories(archive)
    while True:
        try:
            return await _convert(archive, found, options, report)
        except (CorruptBackupError, UpgradeError):
            # An archive cannot be locked, so another run may have deleted what looks damaged.
            earlier, found = found, await _take_inventories(archive)
            if set(_list_originals(found)).issuperset(_list_originals(earlier)):
                raise


async def _take_inventories(archive: Archive) -> list[Inventory]:
    return [await take_inventory(archive, id) for id in await archive.list_cluster_ids()]


async def _convert(
    archive: Archive,
    found: Sequence[Inventory],
    options: SignatureOptions,
    report: Callable[[str], None],
) -> None:
    # These are newer than the inventories, so they have the copy of each original that is gone.
    listings = [await _list_current(archive, one.cluster) for one in found]
    inventories = authenticate(found, options)
    clusters = [
        _Cluster(inventory, listing, plan_copies(inventory.backups, listing.trusted))
        for inventory, listing in zip(inventories, listings, strict=True)
    ]
    if not any(listing.example for listing in listings):
        raise UpgradeError("there are no backups here")
    await _store_records(archive, clusters)
    if count := sum(len(one.copies) for one in clusters):
        await _copy_backups(archive, clusters)
        signed = (
            f" They are now signed with {archive.key}, and no other key." if archive.key else ""
        )
        report(f"Converted {count:,} backups, and read them back.{signed}")
    else:
        report("The archive already has the current format.")
        if archive.key and not any(listing.timelines for listing in listings):
            report("Its backups are not signed with this key, and this command cannot change that.")
    await _delete_originals(archive, inventories, report)


async def _list_current(archive: Archive, cluster: int) -> BackupListing:
    """Raises UpgradeError if a later release has written to the archive."""
    listing = await list_backups(archive, cluster, {archive.key})
    if listing.has_later_format:
        raise UpgradeError(describe_later(f"the archive of cluster {cluster:x}"))
    if later := [one for one in listing.foreign if not one.is_earlier]:
        raise UpgradeError(describe_foreign(max(later), archive.url))
    return listing


async def _store_records(archive: Archive, clusters: Sequence[_Cluster]) -> None:
    earlier = {one.listing.cluster: await _read_cluster(archive, one) for one in clusters}
    try:
        lineages = convert_lineages(earlier)
        for lineage in lineages.values():
            parse_lineage(lineage._asdict())
    except (KeyError, TypeError, ValueError) as error:
        raise UpgradeError(f"a record in the archive cannot be read: {error!r}") from None
    for inventory, listing, copies in clusters:
        await _store_markers(archive, inventory, copies)
        if copies and archive.key and all(one.key != archive.key for one in listing.public_keys):
            name = f"{listing.cluster:016x}/{KEYS_DIRECTORY}/{archive.key}-00000000"
            await archive.write_object(name, archive.key.encode())
        lineage = lineages[listing.cluster]
        if (copies or inventory.lineage_records) and lineage != Lineage():
            await store_lineage(archive, listing.cluster, lineage, archive.signer)


async def _store_markers(archive: Archive, inventory: Inventory, copies: Sequence[Copy]) -> None:
    # A test shows that its revision was backed up, so a restore notices if that is missing.
    for backup, _, _ in inventory.objects:
        if backup.kind is BackupObjectKind.TEST:
            await archive.write_json_marker(backup, {})
    # These count without a signature, so none was checked.
    for marker in plan_damage_markers(inventory.objects, copies):
        await Archive(archive.url).write_json_marker(marker, {"size": marker.size})


async def _read_cluster(archive: Archive, cluster: _Cluster) -> EarlierCluster:
    contents: dict[str, bytes] = {}
    for record in cluster.inventory.lineage_records:
        if record.subject not in contents:
            data = await archive.read_object(record.info.name, record.info.size)
            if encode_digest(hashlib.sha256(data)) == record.subject:
                contents[record.subject] = data
    # Skipping a record could bring an earlier choice back.
    for record in cluster.inventory.lineage_records:
        if record.subject not in contents:
            raise UpgradeError(
                f"{record.info.name} is damaged. Delete it and, if you have ever run kvorumctl"
                " backup choose, repeat your last choice after the conversion"
            )
    copied = [one for one in cluster.listing.trusted if one.writer == get_writer(one.timeline)]
    return EarlierCluster(
        [*(one for one in copied if one.has_data), *(copy.target for copy in cluster.copies)],
        [json.loads(data) for data in contents.values()],
        {copy.target.timeline for copy in cluster.copies if not copy.original.backup.sequence},
    )


async def _copy_backups(archive: Archive, clusters: Sequence[_Cluster]) -> None:
    copies = [copy for cluster in clusters for copy in cluster.copies]
    done, total = 0, sum(copy.target.size for copy in copies) or 1

    def count(copy: Copy) -> None:
        nonlocal done
        done += copy.target.size

    report_phase("Converting the backups", lambda: done / total)
    existing = {backup.name for cluster in clusters for backup in cluster.listing.trusted}
    await Copier(archive, existing).copy_all(copies, count)
    # Only a listing shows that a restore finds them.
    for cluster in clusters:
        if left := (await _list_current(archive, cluster.listing.cluster)).foreign:
            raise UpgradeError(
                f"{max(left).start}... has no converted copy. If an earlier release still writes"
                " to the archive, upgrade it. Then run this command again"
            )


def _list_originals(inventories: Sequence[Inventory]) -> list[str]:
    """The keys and records come last, because another run needs them for the remaining backups."""
    names = [one.backup.name for inventory in inventories for one in inventory.objects]
    for inventory in inventories:
        names += [one.info.name for one in (*inventory.lineage_records, *inventory.endorsements)]
    return names


async def _delete_originals(
    archive: Archive, inventories: Sequence[Inventory], report: Callable[[str], None]
) -> None:
    report_phase("Deleting the originals")
    try:
        await archive.delete(_list_originals(inventories))
    except ArchiveAccessError as error:
        report(f"Restores ignore the originals. To delete them, run this again later: {error}")
