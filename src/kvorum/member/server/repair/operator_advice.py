"""Advice for the operator of a member that cannot repair itself: what is lost, and what to run."""

from __future__ import annotations

import time
from enum import Enum, auto
from pathlib import Path
from shlex import join, quote
from typing import Final

from kvorum.config import ServerConfig
from kvorum.member.backend import DB_FILE_NAME
from kvorum.member.membership import ClusterMember
from kvorum.member.server.repair.applied_index_file import AppliedIndexFile
from kvorum.member.server.repair.rejoin import PeerReportedMembership
from kvorum.member.server.repair.startup_check import QUARANTINE_SUFFIX, REJOIN_REQUEST_FILE
from kvorum.member.wal.segment_names import QUARANTINE_DIR_PREFIX, wal_exists

FORKED_LOG_ADVICE: Final = (
    "This member has committed other writes than some of the others. To give up its writes, remove"
    " it from the cluster, and add it again. To give up theirs, continue with this member alone."
)


class SurvivingData(Enum):
    """What is left of a member's data."""

    DATABASE = auto()
    """The database is intact, but the log is not."""
    OLD_DATABASE = auto()
    """The database is intact, but older than the member's last writes, and the log is corrupt."""
    OLD_LOG = auto()
    """The log is intact, but older than the member's last writes, and the database lacks them."""
    UNTRUSTED_DATABASE = auto()
    """The database may have wrong records, and the log is corrupt."""
    MOST_RECORDS = auto()
    """Only some records of the database are corrupt."""
    SUSPECT_RECORDS = auto()
    """The database is intact, but some of its records may be wrong."""
    NOTHING = auto()


def advise_replace_member(config: ServerConfig, view: PeerReportedMembership) -> str:
    """Return the advice to remove and re-add a member, if a majority of the voters still has the
    data."""
    voters = [
        member for member in view.members if member != view.local_member and not member.is_learner
    ]
    command = _format_member_add_command(config, view, voters)
    if view.local_member is not None:
        command = (
            f"{_format_member_command(voters, 'remove', f'{view.local_member.id:x}')} && {command}"
        )
    return (
        "No data is lost, because the other members have it. While a majority of the voters is"
        f" running, run `{command}`, then start this member again"
    )


def advise_fix_peer_urls(member: ClusterMember) -> str:
    """Return the advice for a member whose flags are from before a ``member update``."""
    flag = quote(f"--initial-advertise-peer-urls={','.join(member.peer_urls)}")
    return (
        "No data is lost, but the cluster has other peer URLs for this member than its settings."
        f" Start it with {flag}, and update its entry in --initial-cluster"
    )


def advise_force_new_cluster(
    config: ServerConfig, view: PeerReportedMembership, survivor: ClusterMember
) -> str:
    """Return the advice for a cluster in which only a minority still has its data."""
    return (
        f"Only if a majority cannot return, restart {survivor.name} once with --force-new-cluster,"
        " which loses the writes that it has not received. Then run"
        f" `{_format_member_add_command(config, view, [survivor])}`, and start this member again"
    )


def advise_rejoin_cluster(config: ServerConfig, url: str) -> str:
    """Return the advice for a member that is alone, although its cluster has others."""
    request_file = Path(config.data_dir) / REJOIN_REQUEST_FILE
    return (
        f"this member knows no other members, but the one at {url} belongs to its cluster: the"
        " data directory was lost or rolled back. To join the others again, run"
        f" `echo {quote(url)} > {quote(str(request_file))}`, then start this member again. That"
        " loses what was written to it since then. If it should be a new cluster, stop the former"
        " members"
    )


def _format_member_add_command(
    config: ServerConfig, view: PeerReportedMembership, voters: list[ClusterMember]
) -> str:
    role = ["--learner"] if view.local_member is not None and view.local_member.is_learner else []
    urls = f"--peer-urls={','.join(map(str, config.initial_advertise_peer_urls))}"
    return _format_member_command(voters, "add", config.name, urls, *role)


def _format_member_command(voters: list[ClusterMember], *arguments: str) -> str:
    urls = ",".join(url for voter in voters for url in voter.client_urls)
    # Members that were never ready have not published their URLs.
    return join(["kvorumctl", f"--endpoints={urls or 'CLIENT_URL'}", "member", *arguments])


def advise_salvage_from_peer(config: ServerConfig) -> str:
    """Return the advice for members that wait for each other, because each has corrupt records."""
    return (
        f"If they cannot start either, copy member/snap/{DB_FILE_NAME} from one of them to this"
        f" machine, and run `{_format_salvage_command(config, '--from=COPY')}`, which loses"
        " nothing."
    )


def advise_salvage_on_peer(config: ServerConfig) -> str:
    """Return the advice for when this member and a running peer each need records from the other,
    and the peer cannot send its records yet."""
    return (
        f"Stop a member whose database is damaged, too, copy {config.snap_dir}/{DB_FILE_NAME} to"
        " its machine, and run `kvorumutl salvage --data-dir=DIRECTORY --from=COPY` there, which"
        " loses nothing. Then start both again"
    )


def _format_salvage_command(config: ServerConfig, *flags: str) -> str:
    return join(["kvorumutl", "salvage", f"--data-dir={config.data_dir}", *flags])


def advise_accept_data_loss(
    config: ServerConfig, surviving: SurvivingData, *, has_peers: bool = False
) -> str:
    """Return the advice for a member that has the only copy of the data. If it ``has_peers``, it
    must become a new cluster."""
    if surviving is SurvivingData.DATABASE:
        return (
            "Writes that were only in the log are lost: those of its last 100 ms, unless the"
            " database is outdated, too. To accept that, run"
            f" `{_format_restore_command(config, None)}`, then start this member again"
        )
    restore = (
        f"restore a backup with `{_format_restore_command(config, 'BACKUP')}`, which loses"
        " everything that was written since"
    )
    if surviving is SurvivingData.NOTHING:
        return f"To continue, {restore}"
    if surviving is SurvivingData.OLD_LOG:
        command = join(["rm", str(AppliedIndexFile(config.member_dir).path)])
        return (
            "The writes after the end of the log are lost. To accept that, run"
            f" `{command}`, then start this member again. Otherwise, {restore}"
        )
    if surviving is SurvivingData.OLD_DATABASE:
        return (
            "The database is an earlier version, and every write since then is lost. To accept"
            f" that, run `{_format_restore_command(config, None)}`. Otherwise, {restore}"
        )
    if surviving in (SurvivingData.SUSPECT_RECORDS, SurvivingData.UNTRUSTED_DATABASE):
        keeps_log = surviving is SurvivingData.SUSPECT_RECORDS and not has_peers
        command = (
            _format_salvage_command(config) if keeps_log else _format_restore_command(config, None)
        )
        return (
            "A few keys may be missing or outdated, and deleted keys may have come back. To accept"
            f" that, run `{command}`. Otherwise, {restore}"
        )
    if has_peers:
        return (
            "To drop the damaged records and the writes that were only in the log, run"
            f" `{_format_salvage_command(config)} && {_format_restore_command(config, None)}`."
            f" Otherwise, {restore}"
        )
    return (
        f"To drop the damaged records and all history, run `{_format_salvage_command(config)}`."
        " Their keys are then missing or outdated, even if they had been deleted. Otherwise,"
        f" {restore}"
    )


def _format_restore_command(config: ServerConfig, backup: str | None) -> str:
    """Return the command that makes a new cluster of one from a backup, or from the member's own
    database."""
    now = int(time.time())
    suffix = f"{QUARANTINE_SUFFIX}-{now}"
    urls = [str(url) for url in config.initial_advertise_peer_urls]
    source = [backup or f"{config.member_dir}{suffix}/snap/{DB_FILE_NAME}"]
    restore = [
        *("kvorumutl", "snapshot", "restore", *source),
        *(() if backup else ("--skip-hash-check",)),
        f"--data-dir={config.data_dir}",
        *((f"--wal-dir={config.wal_dir}",) if config.wal_dir else ()),
        f"--name={config.name}",
        f"--initial-cluster={','.join(f'{config.name}={url}' for url in urls)}",
        f"--initial-advertise-peer-urls={','.join(urls)}",
    ]
    steps = []
    if config.wal_dir and wal_exists(Path(config.wal_dir)):
        old_wal_dir = quote(f"{config.wal_dir}/{QUARANTINE_DIR_PREFIX}{now}")
        steps += [f"mkdir {old_wal_dir}", f"mv {quote(config.wal_dir)}/*.wal {old_wal_dir}"]
    if Path(config.member_dir).exists():
        steps.append(join(["mv", config.member_dir, config.member_dir + suffix]))
    return " && ".join([*steps, join(restore)])
