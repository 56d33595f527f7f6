"""Finds the earlier objects of a cluster, and checks their signatures as their releases did."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from kvorum._hosting.upgrade.archives.names import (
    EarlierObject,
    SignedRecord,
    parse_earlier_object,
    parse_endorsement,
    parse_lineage_name,
)
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.object_names import BackupObjectKind
from kvorum._operations.backup.signing import SigningKey, is_signed_by


class SignatureOptions(NamedTuple):
    """What the user has decided about signatures."""

    signer: SigningKey | None = None
    """Signs the new names."""
    trusted_keys: Collection[str] = ()
    accepts_unsigned: bool = False
    drops_signatures: bool = False
    secret_keys: Collection[str] = ()
    """Those of the trusted keys that were derived from a secret, which may have a typo."""


class Inventory(NamedTuple):
    """The earlier objects of one cluster."""

    cluster: int
    objects: list[EarlierObject]
    endorsements: list[SignedRecord]
    lineage_records: list[SignedRecord]

    @property
    def backups(self) -> list[EarlierObject]:
        """The objects with data."""
        return [one for one in self.objects if one.backup.has_data]

    @property
    def oldest_key(self) -> str:
        """What a restore trusted by default. Each member endorsed its own key."""
        own = [one for one in self.endorsements if one.key == one.subject]
        own.sort(key=lambda one: one.info.time)
        return next((one.key for one in own if one.is_authentic), "")


async def take_inventory(archive: Archive, cluster: int) -> Inventory:
    """Raises BackupError."""
    inventory = Inventory(cluster, [], [], [])
    async for page in archive.list_object_pages(f"{cluster:016x}"):
        inventory.objects.extend(filter(None, map(parse_earlier_object, page)))
        inventory.endorsements.extend(filter(None, map(parse_endorsement, page)))
        inventory.lineage_records.extend(filter(None, map(parse_lineage_name, page)))
    return inventory


def authenticate(inventories: Sequence[Inventory], options: SignatureOptions) -> list[Inventory]:
    """Return the inventories without the endorsements and results of tests that a restore would
    have ignored. Raises UpgradeError unless every backup is authentic, because its new name would
    vouch for it, and every lineage record, because skipping one could undo a choice."""
    _check_signer(inventories, options)
    authentic = []
    for inventory in inventories:
        keys, objects = _resolve_keys(inventory, options), list[EarlierObject]()
        for one in inventory.objects:
            is_damage_marker = one.backup.kind is BackupObjectKind.CORRUPTION_MARKER
            if is_damage_marker or _is_accepted(one, keys, options):
                objects.append(one)
            elif one.backup.has_data:
                raise UpgradeError(_describe_refusal(one, keys, inventory, options))
        endorsements, records = (
            [one for one in group if one.key in keys and one.is_authentic]
            for group in (inventory.endorsements, inventory.lineage_records)
        )
        authentic.append(Inventory(inventory.cluster, objects, endorsements, records))
    _check_records(inventories, authentic)
    return authentic


def _check_signer(inventories: Sequence[Inventory], options: SignatureOptions) -> None:
    is_signed = any(one.backup.signer for inventory in inventories for one in inventory.backups)
    if (is_signed or options.trusted_keys) and not (options.signer or options.drops_signatures):
        raise UpgradeError(
            "the backups are signed, so their new names need a signature. Pass the secret of"
            " embed.join as --secret-file, or the cluster's key as --signing-key. For kvorum up,"
            " that is tls/backup.key in its directory, once it has started with this release. If"
            " the cluster is lost, create a key: openssl genpkey -algorithm ed25519 -out FILE. Only"
            " if the cluster does not sign its backups any more, pass --drop-signatures"
        )
    known = {one.subject for inventory in inventories for one in inventory.endorsements}
    if is_signed and options.secret_keys and known.isdisjoint(options.secret_keys):
        raise UpgradeError("no backup was taken with the secret in --secret-file: check that file")


def _check_records(inventories: Sequence[Inventory], authentic: Sequence[Inventory]) -> None:
    """The same record may be there with several keys."""
    digests = {one.subject for inventory in authentic for one in inventory.lineage_records}
    for record in (one for inventory in inventories for one in inventory.lineage_records):
        if record.subject not in digests:
            raise UpgradeError(
                f"{record.info.name} may record a restore or a choice, but is not signed with a"
                f" trusted key. Only if the key is yours, add {record.key} to --signed-by."
                " Otherwise, move that object out of the archive"
            )


def _resolve_keys(inventory: Inventory, options: SignatureOptions) -> set[str]:
    """Return the keys that the user trusts, and all that they have endorsed. A signature must not
    come to vouch for a key that anybody could have added, so only an unsigned result can start from
    the oldest key."""
    keys = set(options.trusted_keys)
    if options.signer:
        keys.add(options.signer.public_key)
    keys = keys or {inventory.oldest_key}
    while endorsed := {
        one.subject
        for one in inventory.endorsements
        if one.key in keys and one.subject not in keys and one.is_authentic
    }:
        keys |= endorsed
    return keys


def _is_accepted(one: EarlierObject, keys: Collection[str], options: SignatureOptions) -> bool:
    name, signer = one.backup.name, one.backup.signer
    if not signer:
        return options.accepts_unsigned or not any(keys)
    return any(key.startswith(signer) and is_signed_by(name, key) for key in keys)


def _describe_refusal(
    one: EarlierObject, keys: Collection[str], inventory: Inventory, options: SignatureOptions
) -> str:
    name, signer = one.backup.display_name, one.backup.signer
    if not signer:
        return (
            f"{name} is not signed, so anyone who can write to the archive could have added it."
            " Only if you trust them all, add --unsigned"
        )
    if any(key.startswith(signer) for key in keys):
        return f"{name} has a forged signature. Move it out of the archive"
    # The oldest key has usually endorsed those of all other members.
    published = (record.subject for record in inventory.endorsements)
    own = next((key for key in published if key.startswith(signer)), "its key")
    key = own if inventory.oldest_key in {*keys, ""} else inventory.oldest_key
    if not (options.signer or options.trusted_keys):
        key = f"{inventory.oldest_key},{key}"  # it is only trusted as long as none is named
    return (
        f"{name} is not signed with a trusted key. Only if cluster {inventory.cluster:x} and its"
        f" key are yours, add {key} to --signed-by. Otherwise, move its backups out of the archive"
    )
