"""Keeps a running cluster's key, lineage and protection in its archive.

Every restore, also that of ``kvorumutl``, leaves the new cluster's *origin* in
``member/origin.json``. Before its first backup, the cluster stores that as a signed record of its
ancestors, and of how far it replaces each.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._operations.backup import protection
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import (
    describe_damage,
    read_record,
    read_rival,
    store_lineage,
)
from kvorum._operations.backup.compression_encryption import list_recipients
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.lineage import Ancestor, Divergence, Lineage, Setting, merge_lineages
from kvorum._operations.backup.listing import (
    KEYS_DIRECTORY,
    LINEAGE_DIRECTORY,
    BackupListing,
    ListedRecord,
    list_backups,
)
from kvorum._operations.backup.object_names import BackupObject
from kvorum._operations.backup.origin import FILE_NAME, Origin, load_origin
from kvorum._operations.backup.protection import NOT_ENCRYPTED, UNKNOWN_RECIPIENT, ProtectionFlags
from kvorum._operations.backup.retention import DAY_SECONDS
from kvorum._operations.backup.spool import Spool


class LineageRecorder:
    """Merges every record that it sees into ``lineage``, and stores that as one record. So it also
    replaces those that disappear. All coroutines raise BackupError."""

    def __init__(
        self,
        archive: Archive,
        cluster: int,
        member_dir: Path | None = None,
        *,
        spool: Spool | None = None,
        flags: ProtectionFlags = ProtectionFlags(),  # noqa: B008 - a tuple
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        self.lineage = Lineage()
        self.damage = ""
        """Says which record the last listing could not read, if any."""
        self._archive = archive
        self._spool = spool
        self._cluster = cluster
        self._member_dir = member_dir
        """Where to look for the cluster's origin, until that was done."""
        self._flags = flags
        self._unix_time = unix_time
        self._inherited = Setting()
        """The recipient in the cluster's origin."""
        self._rival = Setting()
        """See `protection`."""
        self._rival_digests = set[str]()
        self._has_stored = False
        self._has_encrypting_peer = False
        self._full_of_peer = self._followed_full = ""
        self._previous_keys: list[str] = []
        self._contents: dict[tuple[str, int], Lineage] = {}
        """The intact records, by digest and size."""
        self._stored = Lineage()
        """What those with the current key have said at the last listing."""

    @property
    def _recipient(self) -> str:
        return self._flags.recipient or protection.choose_recipient(
            self.lineage.recipient.value,
            self._inherited.value,
            is_signed=bool(self._archive.key),
        )

    @property
    def is_encrypting(self) -> bool:
        return self._recipient not in (NOT_ENCRYPTED, UNKNOWN_RECIPIENT)

    @property
    def retention(self) -> str:
        """The rules that apply, as of the last listing."""
        if self._flags.retention is not None:
            return self._flags.retention
        if self.damage:
            return ""  # that record may say to keep more
        recorded = self.lineage.retention
        return recorded.value if recorded.number else protection.DEFAULT_RETENTION

    def check_recipient(self) -> None:
        """After `store`, raise BackupError unless it is clear how to encrypt the backups."""
        if self._recipient == UNKNOWN_RECIPIENT:
            raise BackupError(
                f"earlier backups are encrypted, and {self._archive.url} has no current record of"
                " their public key that this member can trust. Pass that key as --backup-recipient"
                f' (--recipient for `kvorumctl backup run`), or pass "{NOT_ENCRYPTED}" to stop'
                " encrypting"
            )

    async def upload(self, backup: BackupObject, source: Path) -> BackupObject:
        """Store a backup: see `Archive.upload_and_verify`."""
        may_be_outdated = self._has_encrypting_peer and not self._flags.recipient
        if self._recipient == UNKNOWN_RECIPIENT or (may_be_outdated and not self.is_encrypting):
            await self.store()
            self.check_recipient()
        recipient = self._recipient if self.is_encrypting else ""
        return await self._archive.upload_and_verify(backup, source, recipient)

    def add(self, lineage: Lineage) -> None:
        merged = merge_lineages(self.lineage, lineage)
        self.lineage = merged._replace(keys=tuple(k for k in merged.keys if k != self._archive.key))

    def add_keys(self, keys: Sequence[str]) -> None:
        """Note the keys that this cluster has used, in order."""
        self._previous_keys = [key for key in keys if key != self._archive.key]
        self.add(Lineage(keys=tuple(keys)))

    def note_peer(self, *, is_encrypting: bool, full_name: str) -> None:
        """Note what another member reports. If it encrypts, it can record that at any time, even as
        it stops, so the regular checks would come too late."""
        self._has_encrypting_peer |= is_encrypting
        self._full_of_peer = full_name or self._full_of_peer

    def add_divergences(self, timeline: str, others: Iterable[str]) -> None:
        self.add(Lineage(divergences=tuple(Divergence(timeline, other) for other in others)))

    async def list(self, after: str = "") -> BackupListing:
        """List the cluster's objects after a name, with all keys of its line, and read its
        records."""
        while True:
            keys = self.lineage.keys
            trusted = {self._archive.key, *keys}
            listing = await list_backups(self._archive, self._cluster, trusted, after=after)
            own = [record for record in listing.records if record.key == self._archive.key]
            self._stored = stored = await self._read(own)
            intact = {record.digest for record in own if self._get_content(record)}
            self.damage = describe_damage([one for one in own if one.digest not in intact])
            earlier = self._find_adopted_keys(listing, stored)
            adopted = await self._read(one for one in listing.records if one.key in earlier)
            self.add(adopted._replace(recipient=Setting()))  # the earlier key may have leaked
            self.add(stored)
            if keys == self.lineage.keys:
                others = (record for record in listing.records if record.key != self._archive.key)
                await self._add_rivals(others)
                return listing

    async def _add_rivals(self, records: Iterable[ListedRecord]) -> None:
        unread = [record for record in records if record.digest not in self._rival_digests]
        rival = await read_rival(self._archive, unread)
        self._rival = max(self._rival, rival)
        self._rival_digests.update(record.digest for record in unread)

    async def _find_rivals_at_start(self, listing: BackupListing) -> None:
        """Look at what unknown keys and later clusters have recorded. Doing that all the time would
        let anyone who can write to the archive stop the backups of a running member."""
        await self._add_rivals(listing.untrusted_records)
        earlier = {one.cluster for one in self.lineage.ancestors}.union(
            self.lineage.choice.clusters
        )
        for cluster in set(await self._archive.list_cluster_ids()) - earlier - {self._cluster}:
            other = await list_backups(self._archive, cluster, (), within=LINEAGE_DIRECTORY)
            await self._add_rivals(other.untrusted_records)
        await self._remember_recipient()

    async def _remember_recipient(self) -> None:
        if self._spool is not None:
            latest = max(self.lineage.recipient, self._rival)
            known = await run_in_thread_to_completion(self._spool.remember_recipient, latest)
            self._rival = max(self._rival, known)

    def _find_adopted_keys(self, listing: BackupListing, stored: Lineage) -> set[str]:
        """The records of the last key that has any are adopted once. Others may be forged."""
        signers = {record.key for record in listing.records}
        previous = [key for key in self._previous_keys if key in signers]
        return set(previous[-1:]).difference(stored.keys)

    async def _read(self, records: Iterable[ListedRecord]) -> Lineage:
        contents = set[Lineage]()
        for record in records:
            if content := self._get_content(record) or await read_record(self._archive, record):
                self._contents[record.digest, record.info.size] = content
                contents.add(content)
        return merge_lineages(*contents)

    def _get_content(self, record: ListedRecord) -> Lineage | None:
        return self._contents.get((record.digest, record.info.size))

    async def store(self, listing: BackupListing | None = None, *, renew: bool = False) -> None:
        """Store the key and the lineage if ``listing``, which is the last one, lacks them. With
        ``renew``, do so anyway, because a bucket's expiry rule deletes the oldest objects."""
        archive, directory = self._archive, f"{self._cluster:016x}/{KEYS_DIRECTORY}"
        listing = listing or await self.list(after=directory)
        if self._member_dir is not None:
            await self._add_origin(self._member_dir)
        if not self._has_stored:
            await self._find_rivals_at_start(listing)
            await self._add_inherited_recipient()
        await self._add_recipient()
        self._add_retention()
        if archive.key and (renew or all(one.key != archive.key for one in listing.public_keys)):
            name = f"{directory}/{archive.key}-{secrets.token_hex(4)}"
            await archive.write_object(name, archive.key.encode())
        if (lineage := self.lineage) != self._stored or renew:
            await store_lineage(archive, self._cluster, lineage, archive.signer)
            self._stored = lineage
        self._member_dir, self._has_stored = None, True
        await self._remember_recipient()

    async def store_as_standby(self) -> None:
        """Store once what the member that takes the backups may lack: the origin, if it has joined
        later, and this member's flags, which it can only follow if they are signed."""
        has_signed_flags = self._archive.key and self._flags != ProtectionFlags()
        if self._member_dir and (has_signed_flags or (self._member_dir / FILE_NAME).exists()):
            await self.store()
        # A new recipient starts with a full backup. This member may be the first in a new archive.
        if self._has_encrypting_peer and (full := self._full_of_peer) != self._followed_full:
            await self.list(after=f"{self._cluster:016x}/{KEYS_DIRECTORY}")
            await self._remember_recipient()
            self._followed_full = full

    async def _add_origin(self, member_dir: Path) -> None:
        restored, source, recoveries = origin = await asyncio.to_thread(load_origin, member_dir)
        self._inherited = restored.recipient
        # What the ancestors store before this cluster's first backup does not show that they run.
        if origin != Origin() and not self._stored.ancestors and not (await self.list()).timelines:
            former = [one for one in restored.ancestors if one.cluster == source]
            self.add(Lineage(keys=restored.keys))
            for ancestor in reversed((*former, *recoveries)):
                if all(one.cluster != ancestor.cluster for one in self.lineage.ancestors):
                    self.add(await self._read_ancestor(ancestor, ancestor in recoveries))
        self.add(merge_lineages(restored._replace(recipient=Setting()), Lineage(recoveries)))

    async def _add_inherited_recipient(self) -> None:
        """The origin only says how the cluster has begun. Once it has backups, a record must agree,
        because the records of a later change may be lost."""
        inherited = self._inherited
        if inherited.value and not self._stored.recipient.value:
            listing = await self.list()
            has_backups = listing.timelines or (
                listing.untrusted and inherited.value == NOT_ENCRYPTED
            )
            if has_backups and inherited.value != self._rival.value:
                return
        self.add(Lineage(recipient=inherited))

    async def _add_recipient(self) -> None:
        if not self._flags.recipient and not self.lineage.recipient.value:
            # With a record, a member that stops does not have to list all backups.
            has_doubts = self._rival.value not in ("", NOT_ENCRYPTED) or self._has_encrypting_peer
            is_plain = not has_doubts and not await self._follows_encrypted_backups()
            value = NOT_ENCRYPTED if is_plain else UNKNOWN_RECIPIENT
            self.add(Lineage(recipient=Setting(self._rival.number, value)))
        setting = protection.check_against_rival(self.lineage.recipient, self._rival)
        chosen = self._flags.recipient
        if not chosen and setting.value != NOT_ENCRYPTED:
            chosen = "".join(list_recipients("", self._archive.private_keys))
        if chosen:
            setting = protection.update_setting(setting, chosen, self._unix_time())
        self.add(Lineage(recipient=setting))

    def _add_retention(self) -> None:
        if (rules := self._flags.retention) is not None:
            setting = protection.update_setting(self.lineage.retention, rules, self._unix_time())
            self.add(Lineage(retention=setting))
        self.add(Lineage(with_known_retention=(self._cluster,)))

    async def _follows_encrypted_backups(self) -> bool:
        """Look at the cluster's own backups or, if it has none, at those of any other: it may come
        from a snapshot, which has no origin."""
        archive, keys = self._archive, {self._archive.key, *self.lineage.keys}
        listing = await list_backups(archive, self._cluster, keys)
        backups = listing.untrusted
        if listing.timelines:
            groups = listing.trusted, listing.trusted + backups
            return any(map(protection.is_newest_encrypted, groups))
        for cluster in set(await archive.list_cluster_ids()) - {self._cluster}:
            backups += (await list_backups(archive, cluster, ())).untrusted
        return protection.is_newest_encrypted(backups)

    async def _read_ancestor(self, ancestor: Ancestor, was_recovered: bool) -> Lineage:
        former = LineageRecorder(self._archive, ancestor.cluster)
        former.add(Lineage(keys=self.lineage.keys))
        former.add_keys(self._previous_keys)
        listing = await former.list()
        backups = [one for one in (*listing.trusted, *listing.untrusted) if one.has_data]
        cluster, revision, sequence = ancestor
        if was_recovered:  # the operator has agreed to lose the writes that the survivor lacked
            revision = max([revision, *(one.last for one in backups if one.sequence <= sequence)])
        sequence = max([sequence, *(backup.sequence for backup in backups)])
        inherited = former.lineage if was_recovered else Lineage()
        # The ancestor may have changed its recipient after the origin was written.
        await former._add_rivals(listing.untrusted_records)
        self._rival = max(self._rival, former._rival, former.lineage.recipient)
        return merge_lineages(inherited, Lineage((Ancestor(cluster, revision, sequence),)))

    def find_obsolete(self, listing: BackupListing) -> set[str]:
        """Return the keys and records in a complete listing that newer ones replace."""
        key, obsolete = self._archive.key, set[str]()
        unused = set(self._stored.keys) - {backup.signer for backup in listing.trusted}
        records = [record for record in listing.records if self._get_content(record)]
        complete = [record for record in records if self._get_content(record) == self.lineage]
        for group, replacements in (listing.public_keys,) * 2, (records, complete):
            newest = max((one.info.time for one in replacements if one.key == key), default=0)
            obsolete |= {
                one.info.name for one in group if one.key == key and one.info.time < newest
            }
        for one in (*listing.public_keys, *listing.records):
            # A member may have published its new key, and still be writing its first backup.
            if one.key in unused and one.info.time < listing.last_stored_at - DAY_SECONDS:
                obsolete.add(one.info.name)
        return obsolete
