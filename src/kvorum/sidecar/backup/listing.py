"""List the backups of a cluster, and check which of them are signed with a trusted key."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Final

from kvorum.sidecar.backup.archive import Archive, Stored
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.names import ENCRYPTED, Backup, BackupKind, read_name
from kvorum.sidecar.backup.signing import KEYS, SigningKey, Voucher, is_genuine
from kvorum.sidecar.backup.timelines import AHEAD

MAX_UNSIGNED: Final = 1_000_000
"""Maximum number of unsigned backups to list, at about 500 bytes of memory each. Anyone with write
access to the archive can add more."""
_SHOWN: Final = 5
"""Number of clusters to name in an error."""
MAX_CLUSTERS: Final = 1000
"""Maximum number of clusters to search for signed backups. With more, none is chosen, because one
that was not searched may be the right one."""


class Listing:
    """The backups of one cluster in an archive."""

    def __init__(self, first_key: str = "", keys: frozenset[str] = frozenset()) -> None:
        self.first_key = first_key
        """The public key that has been in the archive the longest."""
        self.keys = keys
        """The trusted public keys."""
        self.signed: list[Backup] = []
        """Backups signed with a trusted key."""
        self.unsigned: list[Backup] = []
        """All other backups. Their origin is unknown."""
        self.left_out = 0
        """Number of unsigned backups left out because there were too many."""
        self.unsigned_until = 0
        """The time in the name of the newest unsigned backup, ignoring those dated later than the
        store received them."""
        self.stored = 0.0
        """When the store received the newest signed backup, by the store's clock."""

    @property
    def trusted(self) -> list[Backup]:
        """The signed backups, and all notes about damage, which can only make Kvorum promise less
        and keep more. If some backups are encrypted, this includes unsigned test results, because
        the person with the decryption key may not have a signing key."""
        kinds = {BackupKind.DAMAGE}
        if any(one.name.endswith(ENCRYPTED) for one in self.signed):
            kinds.add(BackupKind.TEST)
        return self.signed + [one for one in self.unsigned if one.kind in kinds]

    def add(self, page: Iterable[Stored], genuine: Collection[int], limit: int) -> None:
        """Sort objects into signed and unsigned. Names whose hash is in ``genuine`` are not
        verified again."""
        for one in page:
            backup = read_name(one.name, one.size)
            if backup is None:
                continue
            if hash(one.name) in genuine or self._is_genuine(backup):
                self.signed.append(backup._replace(is_signed=True))
                self.stored = max(self.stored, one.time)
                continue
            if backup.time <= one.time + AHEAD:
                self.unsigned_until = max(self.unsigned_until, backup.time)
            if len(self.unsigned) < limit:
                self.unsigned.append(backup)
            else:
                self.left_out += 1

    def _is_genuine(self, backup: Backup) -> bool:
        for key in self.keys if backup.signer else ():
            if key.startswith(backup.signer):
                # Verifying takes 0.1 ms. Yield after each signature, so that the member's event
                # loop can run.
                time.sleep(0)
                return is_genuine(backup, key)
        return False


async def look(archive: Archive, cluster: int = 0, *, limit: int = MAX_UNSIGNED) -> Listing:
    """List the backups of a cluster, with at most ``limit`` unsigned ones. ``cluster`` is optional
    if the archive has only one.

    Raises BackupError if there are several clusters and ``cluster`` is not given.
    """
    cluster = cluster or await _only_cluster(archive)
    found = Listing()
    if cluster:
        first = await _first_key(archive, cluster)
        found = Listing(first, await _trusted_keys(archive, cluster, first))
        async for page in archive.pages(f"{cluster:016x}"):
            await asyncio.to_thread(found.add, page, archive.genuine, limit)
    # Python salts its string hashes per process, so an attacker cannot construct a name with the
    # same hash as another.
    archive.genuine = frozenset(hash(one.name) for one in found.signed)
    return found


async def _only_cluster(archive: Archive) -> int:
    """Return the id of the archive's only cluster, or 0 if the archive is empty. If there are
    several, return the only one with signed backups."""
    found = await archive.clusters()
    if 1 < len(found) <= MAX_CLUSTERS:
        found = [one for one in found if await _has_keys(archive, one)] or found
    if len(found) > 1:
        names = ", ".join(f"{one:x}" for one in found[:_SHOWN])
        names += f", and {len(found) - _SHOWN} more" if len(found) > _SHOWN else ""
        raise BackupError(
            f"this archive has backups of several clusters: {names}. Choose one with --cluster-id"
        )
    return found[0] if found else 0


# Keys


async def vouch(archive: Archive, cluster: int, key: str, by: SigningKey) -> None:
    """Record in the archive that anyone who trusts the key ``by`` can also trust ``key``."""
    name = by.vouch(cluster, key)
    if not await archive.has(name):
        await archive.write(cluster, name, b"{}")


async def _trusted_keys(archive: Archive, cluster: int, first: str) -> frozenset[str]:
    """Return the trusted keys of the archive, and all keys that they vouch for. Without any trusted
    key, start with ``first``."""
    trusted = set(archive.keys or filter(None, [first]))
    more = trusted
    while more:
        # The list is not kept in memory, because anyone could have made it very long.
        more = set[str]()
        async for one in _vouchers(archive, cluster):
            if one.by in trusted and one.key not in trusted | more and await _is_valid(one):
                more.add(one.key)
        trusted |= more
    return frozenset(trusted)


async def _first_key(archive: Archive, cluster: int) -> str:
    """Return the key that has been in the archive the longest; empty if there is none. Each member
    vouches for its own key, and the store records when."""
    first: Voucher | None = None
    async for one in _vouchers(archive, cluster):
        if one.key == one.by and (first is None or one.stored < first.stored):
            first = one if await _is_valid(one) else first
    return first.key if first else ""


async def _has_keys(archive: Archive, cluster: int) -> bool:
    """Whether the archive has backups of a cluster that are signed with a trusted key."""
    async for one in _vouchers(archive, cluster):
        if (not archive.keys or one.by in archive.keys) and await _is_valid(one):
            return True
    return False


async def _vouchers(archive: Archive, cluster: int) -> AsyncIterator[Voucher]:
    async for page in archive.pages(f"{cluster:016x}/{KEYS}"):
        for one in page:
            if voucher := Voucher.read(one.name, one.time):
                yield voucher


async def _is_valid(voucher: Voucher) -> bool:
    # In a thread, because an attacker may have added thousands.
    return await asyncio.to_thread(voucher.is_genuine)
