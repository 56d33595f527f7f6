"""Check that the archive has what a `BackupWriter` has stored, and look at what others have
added."""

from __future__ import annotations

from kvorum._common.log import get_logger
from kvorum._operations.backup.catalog import ClusterDirectory
from kvorum._operations.backup.chain import Chain
from kvorum._operations.backup.download import BackupDownloader
from kvorum._operations.backup.errors import (
    ArchiveAccessError,
    BackupError,
    DiskSpaceError,
    InconclusiveTestError,
    NoMatchingBackupError,
    VerificationError,
)
from kvorum._operations.backup.forks import find_conflicts
from kvorum._operations.backup.lineage import Lineage
from kvorum._operations.backup.listing import BackupListing, list_backups
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.retention import parse_retention_policy
from kvorum._operations.backup.status import FULL_BACKUP, SURVEY, TEST
from kvorum._operations.backup.survey import ArchiveSurvey, SurveyResult
from kvorum._operations.backup.verify import (
    fetch_expected_hash,
    verify_in_subprocess,
    write_corruption_markers,
    write_verification_marker,
)
from kvorum._operations.backup.writer import BackupWriter

lg = get_logger()


class BackupChecker:
    def __init__(self, writer: BackupWriter) -> None:
        self.last_survey = SurveyResult(0.0, Lineage(), set(), False)
        self._writer = writer
        self._archive = writer.archive
        self._recorder = writer.recorder
        self._state = writer.state

    async def check_archive(self) -> None:
        """Check that everything for a restore of the newest revision is still there, and what
        others have added. This only lists names, and starts at the newest full backup."""
        chain = self._writer.chain
        if chain.full is None:
            await self._recorder.store()  # a divergence must not wait for the full backup
            return
        expected = chain.list_expected()
        listing = await self._recorder.list(after=chain.first_name)
        await self._react_to_others(chain, listing)
        chain.loss = await self._find_loss(chain, expected, listing)
        if chain.loss:
            self._state.report_unrestorable(chain.loss)
            self._state.requested.add(FULL_BACKUP)  # also after an earlier loss
        elif self._recorder.is_encrypting and self._writer.is_unreadable:
            self._state.corruption = ""
        chain.needs_changes |= self.last_survey.has_other_lines
        if await self.last_survey.is_outdated(self._archive):
            self._state.request(SURVEY)

    async def _react_to_others(self, chain: Chain, listing: BackupListing) -> None:
        await self._writer.compare(listing)
        chain.has_foreign_writes = chain.timeline in self._writer.diverged
        if not chain.has_foreign_writes:
            self._recorder.add_divergences(chain.timeline, self._writer.diverged)
        await self._recorder.store(listing)
        # Members that stop add their own changes. Those with another key would stop a restore
        # until there are newer ones.
        changes = [one for one in listing.trusted if one.kind is BackupObjectKind.CHANGES]
        key, last = self._archive.key, chain.last_changes
        chain.adopt(one for one in changes if (one.timeline, one.signer) == (chain.timeline, key))
        chain.needs_changes |= last is not None and any(
            one.signer != key and one.sequence > last.sequence for one in changes
        )

    async def _find_loss(
        self, chain: Chain, expected: list[BackupObject], listing: BackupListing
    ) -> str:
        listed = {backup.name for backup in listing.trusted}
        lost = [backup for backup in listing.trusted if backup.has_wrong_size]
        for backup in expected:
            # Some stores list new objects only after a while.
            is_missing = backup.name not in listed and chain.is_expected(backup)
            if is_missing and not await self._archive.has_object(backup.name):
                lost.append(backup)
                break
        names = [backup.display_name for backup in lost if chain.is_expected(backup)]
        return f"{min(names)} is missing or has the wrong size" if names else ""

    async def survey_archive(self) -> None:
        """Report other lines of history, and delete the backups that the rules do not keep. The
        cluster keeps serving, because only an operator knows which line is the right one."""
        self._state.requested.discard(SURVEY)
        chain, listing = self._writer.chain, await self._recorder.list()
        # The source only compares a timeline's end, but a copy may have added changes before that.
        current = [one for one in listing.timelines if one.name == chain.timeline]
        if await find_conflicts(current, self._load_checksums):
            self._writer.diverged.add(chain.timeline)
        await self._react_to_others(chain, listing)
        if self._recorder.is_encrypting:
            self._writer.note_tests(listing)  # encrypted backups are tested elsewhere
        if chain.has_foreign_writes:
            return  # the next timeline requests another survey
        own = ClusterDirectory(
            self._archive, listing, self._recorder.lineage, self._recorder.damage
        )
        survey = await ArchiveSurvey.read(own, chain.timeline, self._writer.unix_time())
        fork = survey.describe_fork()
        if fork and not self._state.fork:
            lg.error("the history in the archive has forked", error=fork)
        self.last_survey, self._state.fork = survey.result, fork
        # Otherwise, a successor would replace this cluster for as long as it is idle.
        chain.needs_changes |= survey.result.has_other_lines
        if not self._state.corruption:
            await self._state.run_and_record_error(
                "old backups", lambda: self._delete_expired(survey, listing)
            )

    async def _delete_expired(self, survey: ArchiveSurvey, listing: BackupListing) -> None:
        try:
            policy = parse_retention_policy(self._recorder.retention)
        except ValueError as error:
            raise BackupError(f"pass --backup-keep, because of the recorded one: {error}") from None
        if policy:
            await survey.delete_expired(policy, self._recorder.find_obsolete(listing))

    async def _load_checksums(self, backup: BackupObject) -> dict[int, int]:
        if backup.is_encrypted:
            return {}  # members cannot decrypt it
        downloader = BackupDownloader(self._archive, self._writer.spool.directory)
        return await downloader.fetch_revision_checksums(backup)

    async def verify_newest_backup(self) -> None:
        """Read the newest backup, and compare it with the cluster's data."""
        chain = self._writer.chain
        if chain.loss:
            raise BackupError(chain.loss)  # what is left may look complete
        listing = await list_backups(
            self._archive, self._writer.source.cluster, {self._archive.key}
        )
        newest = next((one for one in listing.timelines if one.name == chain.timeline), None)
        if newest is None:
            self._state.report_unrestorable("it was deleted")
            raise NoMatchingBackupError("the newest backups were deleted")
        expected = await fetch_expected_hash(self._writer.source, newest.last_revision)
        directory, started_at = self._writer.spool.directory / "test", self._writer.unix_time()
        try:
            await verify_in_subprocess(self._archive, newest, expected, directory)
        except (ArchiveAccessError, DiskSpaceError, InconclusiveTestError):
            raise  # these say nothing about the backup
        except BackupError as error:
            if isinstance(error, VerificationError):
                await write_corruption_markers(self._archive, newest, error)
            self._state.report_unrestorable(str(error))
            raise
        await write_verification_marker(self._archive, newest, expected, started_at)
        self._state.last_verified_at, self._state.corruption = started_at, chain.loss
        self._state.requested.discard(TEST)
        self._state.on_event("The newest backup was read back and verified", False)
