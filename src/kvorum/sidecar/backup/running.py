"""Run the backups of a member according to its settings, and report their state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum.common.config import ConfigError, ServerConfig
from kvorum.common.masking import without_secrets
from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.observed import Observed, Status
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.contents import contents_of
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.keeping import read_rules
from kvorum.sidecar.backup.listing import look, vouch
from kvorum.sidecar.backup.member import MemberSource
from kvorum.sidecar.backup.names import BackupKind
from kvorum.sidecar.backup.signing import SigningKey, is_key
from kvorum.sidecar.backup.taking import EVERY, MAX_OLD, BackupPlan, Backups
from kvorum.sidecar.insight.events import BACKUPS, SOUND, WARNING, Noted
from kvorum.sidecar.insight.insight import Insight

FOLDER: Final = "backup"
"""Name of the directory, inside the data directory, for files that wait to be uploaded."""
FRESH: Final = 10.0
"""Seconds to cache the list of backups, so that many viewers do not cause many listings."""
# Ranks of members: the one with the lowest rank takes the backups.
FOLLOWER, LEADER, FAILING, UNABLE = range(4)
_WISHES: Final = {
    pb.BackupsRequest.FULL: BackupKind.FULL,
    pb.BackupsRequest.TEST: BackupKind.TEST,
}


class BackupSetup(NamedTuple):
    """Where and when to take backups."""

    archive: Archive
    plan: BackupPlan

    @classmethod
    def read(cls, config: ServerConfig) -> BackupSetup:
        """Return the settings of a member. Raises ConfigError if they are invalid."""
        try:
            keep = read_rules(config.backup_keep)
        except ValueError as error:
            raise ConfigError(f"--backup-keep: {error}") from None
        try:
            archive = Archive(config.backup_to, recipient=config.backup_recipient, make=True)
        except BackupError as error:
            raise ConfigError(f"--backup-to: {error}") from None
        try:
            if config.backup_signing_key:
                archive.signer = SigningKey.read(Path(config.backup_signing_key))
        except BackupError as error:
            raise ConfigError(f"--backup-signing-key: {error}") from None
        return cls(
            archive, BackupPlan(config.backup_full, keep, tested=not config.backup_recipient)
        )


class MemberBackups:
    """Takes backups until the sidecar ends."""

    def __init__(self, insight: Insight) -> None:
        self._insight = insight
        self._known = insight.known
        self._config = config = insight.known.config
        self._archive, self._plan = BackupSetup.read(config)
        self._unix_time = insight.known.unix_time
        self._source = MemberSource(insight.known, insight.writers)
        self._backups = Backups(
            self._source,
            self._archive,
            self._plan,
            folder=Path(config.data_dir) / FOLDER,
            unix_time=self._unix_time,
            is_ours=self._is_ours,
            tell=self._tell,
        )
        self._asked, self._listed = -EVERY, -FRESH
        self._contents: Sequence[pb.BackupTimeline] = ()
        self._listed_damage = ""
        self._is_our_turn = False
        self._known_keys = set[str]()
        self._told = pb.BackupReport()
        self._shown: tuple[Any, ...] = ()

    async def run(self) -> None:
        await self._backups.run()

    def observe(self, report: Observed) -> None:
        self._source.observe(report)
        metrics = self._metrics()
        if metrics != self._shown:
            self._shown = metrics
            self._known.server.tell("backup metrics", *metrics)

    async def until_kept(self, revision: int) -> None:
        """Wait until the changes up to a revision are in files, if this member takes the
        backups."""
        if self._backups.is_taking:
            await self._source.until_kept(revision)

    async def _is_ours(self) -> bool:
        """Whether this member should take the backups. A follower is preferred to the leader, and
        the member that already takes them to others of the same rank. It continues until its
        successor has started. So some changes may be stored twice, but none are lost if the archive
        is not responding at that time."""
        now = self._known.loop.time()
        # During heavy writing, this is called more often than every `EVERY` seconds. Do not ask the
        # other members each time.
        if now - self._asked >= EVERY - 1:
            self._asked = now
            asked = pb.BackupsRequest(local=True)
            others = await self._insight.others.ask("Backups", asked, pb.BackupsResponse)
            own = self.report(await self._known.status())
            reports = [own]
            for heard in others:
                reports += heard.answer.reports if heard.answer is not None else ()
            self._told = next((one for one in reports if one.taking), self._told)
            if not own.taking:
                # If the member that takes the backups is lost, its successor must know that the
                # newest backup is damaged.
                self._backups.state.damage = self._told.damage
            await self._vouch({report.signing_key for report in reports})
            if own.taking:
                reports = [report for report in reports if report.taking]
            first = min(reports, key=lambda one: (one.rank, not one.taking, one.member))
            self._is_our_turn = first is own and own.rank != UNABLE
        return self._is_our_turn

    async def _vouch(self, keys: set[str]) -> None:
        """Vouch for the keys of the other members, so that the key of any member is enough to
        verify all backups."""
        cluster, signer = self._known.cluster, self._archive.signer
        assert signer is not None, "backups are not running"
        # If the archive does not respond, the next call tries again.
        with suppress(BackupError):
            for key in filter(is_key, keys - self._known_keys):
                await vouch(self._archive, cluster, key, signer)
                self._known_keys.add(key)

    def _rank(self, status: Status) -> int:
        if not status.leader or self._known.find(self._known.member).is_learner:
            return UNABLE
        if not self._backups.is_taking and self._backups.state.errors:
            return FAILING  # other members may be able to reach the archive
        return LEADER if status.is_leader else FOLLOWER

    def _tell(self, text: str, is_bad: bool) -> None:
        name, now = self._config.name, self._unix_time()
        severity = WARNING if is_bad else SOUND
        event = Noted(now, text, f"backup {name} {now}", kind=BACKUPS, severity=severity)
        self._insight.events.note(event)

    # For metrics

    def _metrics(self) -> tuple[dict[str, float], dict[str, float]]:
        state = self._backups.state
        # Anyone can read the metrics, but only root may see the location of the backups.
        waiting = {self._config.backup_to.partition(":")[0]: float(state.waiting)}
        times = {"changes": state.newest, "full": state.full, "test": state.tested}
        # Only the member that takes the backups reports their times. The others have outdated
        # values, which would cause false alarms.
        return waiting, {of: time for of, time in times.items() if time and self._backups.is_taking}

    # For requests

    def report(self, status: Status) -> pb.BackupReport:
        state, backups, signer = self._backups.state, self._backups, self._archive.signer
        report = pb.BackupReport(
            member=self._known.member,
            name=self._config.name,
            archive=without_secrets(self._config.backup_to),
            taking=backups.is_taking,
            rank=self._rank(status),
            waiting=state.waiting,
            errors=[f"{what}: {why}" for what, why in state.errors.items()],
            encrypted=not self._plan.tested,
            damage=state.damage,
            signing_key=signer.public if signer else "",
        )
        # The member that takes the backups may be down, so use what it last reported.
        times = [self._told.newest, self._told.full, self._told.tested]
        if backups.is_taking:
            times = [round(time * 1000) for time in (state.newest, state.full, state.tested)]
        for name, time in zip(("newest", "full", "tested"), times, strict=True):
            if time:
                setattr(report, name, time)
        return report

    def want(self, wish: int) -> None:
        kind = _WISHES.get(wish)  # type: ignore[call-overload]
        if kind is not None:
            self._backups.want(kind)

    async def contents(self) -> pb.BackupsResponse:
        cluster, now = self._known.cluster, self._known.loop.time()
        # A list from before a test would offer what the test has found to be damaged.
        damage = self._backups.state.damage
        if now >= self._listed + FRESH or damage != self._listed_damage:
            try:
                listing = await look(self._archive, cluster, limit=MAX_OLD)
            except BackupError as error:
                return pb.BackupsResponse(unlisted=str(error))
            self._contents = await asyncio.to_thread(contents_of, listing, self._unix_time())
            self._listed, self._listed_damage = now, damage
        return pb.BackupsResponse(timelines=self._contents)
