"""Advice for the operator of a member that cannot repair itself: what is lost, and what to run."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Final

from kvorum._common.member_env_file import DirectoryMode, find_directory_mode
from kvorum._common.shell_commands import format_command
from kvorum._common.types import MemberID
from kvorum._member.backend import DB_FILE_NAME, CorruptDatabaseError, lmdb_pages
from kvorum._member.backend.integrity_check import RecordChecksumError, check_file_integrity
from kvorum._member.config import ServerConfig
from kvorum._member.file_names import QUARANTINE_SUFFIX
from kvorum._member.membership import ClusterMember, reconfig_checks
from kvorum._member.server.errors import (
    KeyIndexMismatchError,
    LogDatabaseMismatchError,
    UnusableDatabaseError,
)
from kvorum._member.server.repair.datadir_manifest import FILE_NAME as MANIFEST_FILE_NAME
from kvorum._member.server.repair.health import DataHealth, HealthState
from kvorum._member.server.repair.peer_client import ClusterView
from kvorum._member.server.repair.startup.force_new_cluster_guard import should_force_new_cluster
from kvorum._member.server.repair.startup.replace_db import (
    PEER_ALSO_CORRUPT_MESSAGE,
    is_older_than_snapshot,
    read_applied_index,
)
from kvorum._member.wal.segment_names import QUARANTINE_DIR_PREFIX, wal_exists

MOUNT_ADVICE: Final = "If its volume is not mounted, mount it, and start the member again."
_START_OTHERS: Final = "If other members are down, start them, then start this member again."


class _SurvivingData(Enum):
    """What is left of a member's database."""

    DATABASE = auto()
    OLD_DATABASE = auto()
    """The database is intact, but older than the member's last writes."""
    SUSPECT_DATABASE = auto()
    """The database passes its checks, but some of its records may be wrong."""
    MOST_RECORDS = auto()
    NOTHING = auto()


@dataclass(eq=False, repr=False)
class FailedStart:
    """What is known after ``damage`` has ended a start.

    ``member_id`` is 0 if it is unknown. ``views`` are from the members that are running.
    ``peer_errors`` are the reasons why members could not help, by URL. ``last_entries`` are the
    term and the index at the end of each member's log, by ID.
    """

    config: ServerConfig
    health: DataHealth
    damage: Exception
    member_id: MemberID
    views: list[ClusterView]
    peer_errors: Mapping[str, str]
    last_entries: Mapping[int, tuple[int, int]]

    def advise(self) -> str:
        """Return what the operator can do, starting with what loses least. This blocks."""
        config, manifest = self.config, self.health.manifest
        if should_force_new_cluster(config) and self.views:
            return (
                "--force-new-cluster needs intact files. Other members are running, so start this"
                " one without the flag, or use the flag on one of them"
            )
        surviving = self._assess_database()
        if manifest.data.forked_from:
            return (
                "This member has committed other writes than some of the others. To give up its"
                " writes, run `kvorumctl member replace` for it. To give up theirs, continue with"
                f" this member alone. {self._advise_data_loss(surviving, has_peers=True)}"
            )
        sentences = []
        if not wal_exists(Path(config.wal_path)) or (config.wal_dir and not manifest.path.exists()):
            sentences.append(MOUNT_ADVICE)
        if self.health.state is HealthState.LOG_LOST:
            command = format_command(
                "kvorumutl", "accept-log-loss", f"--data-dir={config.data_dir}"
            )
            sentences.append(
                "Only if you have rolled back all members to the same moment, run"
                f" `{command}`, and start this member again."
            )
        if self.peer_errors:
            reasons = "; ".join(f"{url}: {reason}" for url, reason in self.peer_errors.items())
            sentences.append(f"Some members could not help ({reasons}).")
        return " ".join([*sentences, self._advise_recovery(surviving)])

    def _advise_recovery(self, surviving: _SurvivingData) -> str:
        config, start_others = self.config, _START_OTHERS
        if surviving is _SurvivingData.MOST_RECORDS:
            # Until the others have these records, they may be unable to change the members.
            if any(PEER_ALSO_CORRUPT_MESSAGE in reason for reason in self.peer_errors.values()):
                return (
                    f"Stop a member whose database is damaged, too, copy {config.snap_dir}/"
                    f"{DB_FILE_NAME} to its machine, and run `kvorumutl salvage"
                    " --data-dir=DIRECTORY --from=COPY` there, which loses nothing. Then start both"
                    " again"
                )
            start_others += (
                f" If they cannot start either, copy member/snap/{DB_FILE_NAME} from one of them to"
                f" this machine, and run `{_format_salvage_command(config, '--from=COPY')}`, which"
                " loses nothing."
            )
        for view in self.views:
            if advice := self._advise_replacement_by_majority(view):
                return advice
        for view in self.views:
            # Even a learner has more than a backup.
            if running := sorted(self._get_running(view), key=lambda member: member.is_learner):
                survivor = self._pick_most_up_to_date(running).name
                if find_directory_mode(Path(config.data_dir).parent):
                    return (
                        f"{start_others} Only if a majority cannot return, run `kvorumctl recover`"
                        f" on {survivor}. Then start this member again to see how it rejoins"
                    )
                return (
                    f"{start_others} Only if a majority cannot return, restart"
                    f" {survivor} once with --force-new-cluster,"
                    " which loses the writes that it has not received. Then replace the other"
                    " members one after another. Start this one again to see how"
                )
        data_loss = self._advise_data_loss(surviving, has_peers=bool(self.peer_errors))
        if self.peer_errors:
            return (
                f"{start_others} Only if they are permanently lost, continue with this member"
                f" alone. {data_loss}"
            )
        if self.health.manifest.data.peer_urls is None:
            return (
                "If the cluster has other members, list them in --initial-cluster, and start this"
                f" member again. Only if it has none, continue as follows. {data_loss}"
            )
        return f"No other member has a copy. {data_loss}"

    def _advise_replacement_by_majority(self, view: ClusterView) -> str:
        """Return how to replace this member, or nothing if too few of the others are running."""
        local = _find_local_member(self.config, view, self.member_id)
        running = {member.id for member in self._get_running(view) if not member.is_learner}
        voters = [member for member in view.members if not member.is_learner]
        is_added = local is not None and _is_waiting_to_start(local, self.member_id)
        if len(running) <= len(voters) // 2 and not is_added:
            return ""
        advice = (
            "The other members have all data. To replace this member,"
            f" {advise_replacement(self.config, view, self.member_id)}"
        )
        staying = [member for member in voters if member != local]
        if reconfig_checks.has_connected_quorum_after_add(staying, running.__contains__):
            return advice
        # The cluster would allow the removal, but not the addition.
        return f"{_START_OTHERS} If they are permanently lost, remove them first. {advice}"

    def _get_running(self, view: ClusterView) -> list[ClusterMember]:
        urls = {other.url for other in self.views}
        return [member for member in view.members if not urls.isdisjoint(member.peer_urls)]

    def _pick_most_up_to_date(self, members: list[ClusterMember]) -> ClusterMember:
        """Return the member with the most up-to-date log (Raft paper, section 5.4.1), or the first
        one if that is unknown, as with etcd."""
        if any(member.id not in self.last_entries for member in members):
            return members[0]
        return max(members, key=lambda member: self.last_entries[member.id])

    def _assess_database(self) -> _SurvivingData:
        database, state = Path(self.config.snap_dir) / DB_FILE_NAME, self.health.state
        if isinstance(self.damage, LogDatabaseMismatchError):
            return _SurvivingData.NOTHING
        try:
            check_file_integrity(database, check_records=True)
        except RecordChecksumError:
            return _SurvivingData.MOST_RECORDS
        except (CorruptDatabaseError, OSError):
            return _SurvivingData.NOTHING
        if isinstance(self.damage, KeyIndexMismatchError):
            return _SurvivingData.SUSPECT_DATABASE
        is_empty = lmdb_pages.LAYOUT_SUPPORTED and not read_applied_index(database)
        is_old = is_older_than_snapshot(database)
        if is_empty or (isinstance(self.damage, UnusableDatabaseError) and not is_old):
            return _SurvivingData.NOTHING
        if state in (HealthState.SUSPECT, HealthState.DIVERGED):
            return _SurvivingData.SUSPECT_DATABASE
        # If the log was rolled back, the database was, too, or the start would have noticed.
        if state is HealthState.LOG_LOST or is_old:
            return _SurvivingData.OLD_DATABASE
        return _SurvivingData.DATABASE

    def _advise_data_loss(self, surviving: _SurvivingData, *, has_peers: bool) -> str:
        """Return the advice for a member that has the only copy of the data. If it ``has_peers``,
        or has no usable log, it must become a new cluster."""
        config = self.config
        salvage, restore = _format_salvage_command(config), _format_restore_command(config)
        keeps_log = isinstance(self.damage, UnusableDatabaseError) and not has_peers
        backup = (
            f"restore a backup with `{_format_restore_command(config, 'BACKUP')}`, which loses"
            " everything that was written since"
        )
        match surviving:
            case _SurvivingData.NOTHING:
                return f"To continue, {backup}"
            case _SurvivingData.DATABASE:
                loss = (
                    "Writes that were only in the log are lost: those of its last 100 ms, unless"
                    " the database is outdated, too"
                )
                command = restore
            case _SurvivingData.OLD_DATABASE:
                loss = "The database is an earlier version, and every write since then is lost"
                command = restore
            case _SurvivingData.SUSPECT_DATABASE:
                loss = "A few keys may be missing or outdated, and deleted keys may have come back"
                command = salvage if keeps_log else restore
            case _SurvivingData.MOST_RECORDS:
                loss = (
                    "All history is lost, and the keys of the damaged records are missing or"
                    " outdated, even if they had been deleted"
                )
                command = salvage if keeps_log else f"{salvage} && {restore}"
                loss += "" if keeps_log else ". Writes that were only in the log are lost, too"
        return f"{loss}. To accept that, run `{command}`. Otherwise, {backup}"


def advise_forgotten_cluster(config: ServerConfig, view: ClusterView, member_id: MemberID) -> str:
    """Return the choices for a member that runs alone, although its cluster has other members.
    ``view`` is from one of them, and has no members if that one is down."""
    mode = find_directory_mode(Path(config.data_dir).parent)
    keep = {
        None: "start it once with --force-new-cluster",
        DirectoryMode.UP: "start it once with force-new-cluster: true in kvorum.yaml",
    }.get(mode, f"delete {Path(config.member_dir, MANIFEST_FILE_NAME)}")
    rebuild = "run `kvorumctl recover`" if mode else "use --force-new-cluster"
    rejoin = (
        advise_replacement(config, view, member_id)
        if mode or view.members
        else "start this member again, which then prints the commands"
    )
    return (
        f"{MOUNT_ADVICE} Only if this member's data should replace that of the others, stop them,"
        f" and {keep}. To give up what was written here, and join them again, start all of them. If"
        f" too few are left for a quorum, {rebuild} on one of them. Then {rejoin}"
    )


def advise_replacement(config: ServerConfig, view: ClusterView, member_id: MemberID) -> str:
    """Return the steps that replace a member with a new one in the same role, as the end of a
    sentence. Those that an operator has already taken are left out."""
    if mode := find_directory_mode(Path(config.data_dir).parent):
        move = format_command(
            "mv", config.data_dir, f"{config.data_dir}{QUARANTINE_SUFFIX}-{int(time.time())}"
        )
        if mode is DirectoryMode.JOIN:
            return (
                f"run `{move}`, and restart the program, unless embed.join is already replacing it"
            )
        return (
            f"run `{move}`. Then run `kvorumctl member token` on another machine, and `kvorum up"
            " --join TOKEN` here, with the flags of this member's first start"
        )
    local = _find_local_member(config, view, member_id)
    others = [member for member in view.members if member != local]
    own_urls = [str(url) for url in config.initial_advertise_peer_urls]
    urls = local.peer_urls if local else own_urls
    endpoints = ",".join(url for m in others if not m.is_learner for url in m.client_urls)
    # Members that were never ready have not published their URLs.
    member_command = ["kvorumctl", f"--endpoints={endpoints or 'CLIENT_URL'}", "member"]
    steps = []
    if local is None or not _is_waiting_to_start(local, member_id):
        if local is not None:
            steps.append(format_command(*member_command, "remove", f"{local.id:x}"))
        role = ["--learner"] if local is not None and local.is_learner else []
        add = ["add", config.name, f"--peer-urls={','.join(urls)}", *role]
        steps.append(format_command(*member_command, *add))
    steps += _list_quarantine_commands(config, int(time.time()))
    names = [f"{m.name or f'{m.id:x}'}={url}" for m in others for url in m.peer_urls]
    names += [f"{config.name}={url}" for url in urls]
    flags = [f"--initial-cluster={','.join(names)}", "--initial-cluster-state=existing"]
    if sorted(urls) != sorted(own_urls):
        flags.append(f"--initial-advertise-peer-urls={','.join(urls)}")
    return (
        f"run `{' && '.join(steps)}`. Then change these settings, wherever they are set, and start"
        f" it: `{format_command(*flags)}`"
    )


def _find_local_member(
    config: ServerConfig, view: ClusterView, member_id: MemberID
) -> ClusterMember | None:
    """Return the member with this ID, or else the one with this member's peer URLs."""
    urls = sorted(map(str, config.initial_advertise_peer_urls))
    matches = [member for member in view.members if member.id == member_id]
    matches += [member for member in view.members if sorted(member.peer_urls) == urls]
    return matches[0] if matches else None


def _is_waiting_to_start(member: ClusterMember, old_id: MemberID) -> bool:
    return not member.name and member.id != old_id


def _format_salvage_command(config: ServerConfig, *flags: str) -> str:
    return format_command("kvorumutl", "salvage", f"--data-dir={config.data_dir}", *flags)


def _format_restore_command(config: ServerConfig, backup: str = "") -> str:
    """Return the command that makes a new cluster of one from a backup, or from the member's own
    database."""
    now, urls = int(time.time()), [str(url) for url in config.initial_advertise_peer_urls]
    own_database = f"{config.member_dir}{QUARANTINE_SUFFIX}-{now}/snap/{DB_FILE_NAME}"
    restore = [
        *("kvorumutl", "snapshot", "restore"),
        *((backup,) if backup else (own_database, "--skip-hash-check")),
        f"--data-dir={config.data_dir}",
        *((f"--wal-dir={config.wal_dir}",) if config.wal_dir else ()),
        f"--name={config.name}",
        f"--initial-cluster={','.join(f'{config.name}={url}' for url in urls)}",
        f"--initial-advertise-peer-urls={','.join(urls)}",
    ]
    return " && ".join([*_list_quarantine_commands(config, now), format_command(*restore)])


def _list_quarantine_commands(config: ServerConfig, now: int) -> list[str]:
    """Return the commands that move the member's files aside."""
    steps = []
    # A --wal-dir is often a mount point, which cannot be renamed.
    if config.wal_dir and wal_exists(Path(config.wal_dir)):
        old_wal_dir = format_command(f"{config.wal_dir}/{QUARANTINE_DIR_PREFIX}{now}")
        steps += [
            f"mkdir {old_wal_dir}",
            f"mv {format_command(config.wal_dir)}/*.wal {old_wal_dir}",
        ]
    return [
        *steps,
        format_command("mv", config.member_dir, f"{config.member_dir}{QUARANTINE_SUFFIX}-{now}"),
    ]
