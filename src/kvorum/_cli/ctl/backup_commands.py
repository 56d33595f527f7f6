"""``backup``: show and test the members' backups, or back up any cluster, including etcd."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.insight_client import BACKUPS, UNKNOWN_METHOD, message_to_dict
from kvorum._cli.ctl.printer import check_output_format, print_json, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.shell_commands import format_command
from kvorum._common.stdio import escape_for_terminal
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import InvalidRequest

OUTPUT_FORMATS: Final = frozenset({"json", "simple"})
_POLL_SECONDS: Final = 1.0
"""Seconds between two checks whether an operation has finished."""
_MAX_POLL_ATTEMPTS: Final = 30
"""Maximum number of checks until a member takes backups."""
_NOT_ENABLED_MESSAGE: Final = (
    "backups are not enabled: start all members with --backup-to, which `kvorum up` also accepts,"
    " or see `kvorumctl backup run --help`"
)


def _send_backups_request(connection: Connection, request: pb.BackupsRequest) -> pb.BackupsResponse:
    try:
        response = connection.request(BACKUPS, request)
    except InvalidRequest as error:
        if error.code != UNKNOWN_METHOD:
            raise
        raise CommandError(
            "etcd members cannot take backups: see `kvorumctl backup run --help`"
        ) from None
    if not response.reports:
        raise CommandError(_NOT_ENABLED_MESSAGE)
    return response


def run_backup_list(invocation: Invocation) -> int:
    require_args(invocation, 0, 1, "backup list accepts at most one archive")
    output_format = check_output_format(invocation, OUTPUT_FORMATS)
    if invocation.args:
        response = pb.BackupsResponse(timelines=_list_archive_timelines(invocation))
    else:
        response = _send_backups_request(Connection(invocation), pb.BackupsRequest(contents=True))
    if output_format == "json":
        print_json(message_to_dict(response))
    else:
        text = "".join(f"{escape_for_terminal(line)}\n" for line in format_backup_list(response))
        write_stdout(text if text or response.unlisted else "There are no backups yet\n")
    if response.unlisted:
        raise CommandError(response.unlisted)
    return 0


def _list_archive_timelines(invocation: Invocation) -> list[pb.BackupTimeline]:
    # Imported here because these modules load slowly, and are rarely needed.
    from kvorum._cli.framework.backup_archives import temporary_download_dir
    from kvorum._operations.backup.archive import Archive
    from kvorum._operations.backup.archive_summary import summarize_archive

    def warn(text: str) -> None:
        sys.stderr.write(f"Warning: {escape_for_terminal(text)}\n")

    with temporary_download_dir(invocation) as directory:
        archive = Archive(invocation.args[0])
        return asyncio.run(summarize_archive(archive, directory, time.time(), warn))


def format_backup_list(response: pb.BackupsResponse) -> Iterator[str]:
    """Yield the state of the backups, then what can be restored, the newest first."""
    for report in response.reports:
        if report.taking:
            waiting = (
                f" ({format_byte_size(report.waiting)} not uploaded yet)" if report.waiting else ""
            )
            yield f"{report.name} is backing up to {report.archive}{waiting}"
        if report.signing_key:
            yield f"{report.name} signs backups with the key {report.signing_key}"
        for error in report.errors:
            yield f"{report.name}: {error}"
    for archive, corruption in {
        (report.archive, report.damage) for report in response.reports if report.damage
    }:
        yield f"the newest backup in {archive} cannot be restored: {corruption}"
    for timeline in response.timelines:
        yield ""
        if timeline.cluster:
            yield f"{timeline.cluster}/{timeline.name}: {timeline.status}"
        yield from (f"signed with the key {key}" for key in timeline.keys)
        ended = f"{_format_utc_ms(timeline.ended)} UTC"
        if timeline.unsigned:
            yield f"up to {ended}, revision {timeline.last}: not signed with a known key"
            continue
        if timeline.broken:
            yield f"after {ended}: cannot be restored, because changes are damaged or missing"
        if timeline.begun:
            yield (
                f"any moment from {_format_utc_ms(timeline.begun)} to {ended}, revision"
                f" {timeline.last}"
            )
        else:
            yield f"up to {ended}: cannot be restored, because no full backup is intact"
        for full in timeline.fulls:
            tested = f", tested {_format_utc_ms(full.tested)}" if full.HasField("tested") else ""
            changes = (
                f", then {format_byte_size(full.changes_size)} of changes"
                if full.changes_size
                else ""
            )
            yield (
                f"  {_format_utc_ms(full.time)}  revision {full.revision}:"
                f" {format_byte_size(full.size)}{', DAMAGED' if full.damaged else changes}{tested}"
            )


def _format_utc_ms(unix_ms: int) -> str:
    return f"{datetime.fromtimestamp(unix_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}"


def run_backup_now(invocation: Invocation) -> int:
    """Request a full backup, and wait until it is finished."""
    require_args(invocation, 0, 0, "backup now accepts no arguments")
    with show_progress("Waiting for the full backup"):
        result = _request_backup_action(
            invocation, pb.BackupsRequest.FULL, "full backup", _has_newer_full
        )
    write_stdout(f"{result.name} has written a full backup to {result.archive}\n")
    return 0


def _has_newer_full(report: pb.BackupReport, before: pb.BackupReport) -> bool:
    # Two full backups can have the same time, which is in seconds.
    return report.full > before.full or (
        report.full == before.full and report.full_name not in ("", before.full_name)
    )


def _request_backup_action(
    invocation: Invocation,
    action: pb.BackupsRequest.Wish.ValueType,
    error_prefix: str,
    is_finished: Callable[[pb.BackupReport, pb.BackupReport], bool],
) -> pb.BackupReport:
    """Request an operation, and wait until it is finished. Raises `CommandError` if it fails."""
    connection = Connection(invocation)
    before = _fetch_active_backup_report(connection)
    report = _fetch_active_backup_report(connection, action)
    while not is_finished(report, before):
        for error in report.errors:
            if error.startswith(error_prefix):
                location = "" if report.archive in error else f"{report.archive}: "
                raise CommandError(f"{location}{error}. {report.name} will retry")
        time.sleep(_POLL_SECONDS)
        report = _fetch_active_backup_report(connection)
    return report


def _fetch_active_backup_report(
    connection: Connection, action: pb.BackupsRequest.Wish.ValueType = pb.BackupsRequest.NOTHING
) -> pb.BackupReport:
    """Return the report of the member that takes the backups. Raises `CommandError` if there is
    none."""
    errors: list[str] = []
    for _ in range(_MAX_POLL_ATTEMPTS):
        response = _send_backups_request(connection, pb.BackupsRequest(wish=action))
        for report in response.reports:
            if report.taking:
                return report
        errors = [error for report in response.reports for error in report.errors]
        if errors:
            break
        # Members that have just started have not decided yet which of them takes the backups.
        time.sleep(_POLL_SECONDS)
    reason = ", ".join(errors) or "the members are still starting"
    raise CommandError(f"no member is taking backups at the moment: {reason}")


def run_backup_test(invocation: Invocation) -> int:
    """Have a member test the newest backup in the members' archive, or test another archive
    here."""
    require_args(invocation, 0, 1, "backup test accepts at most one archive")
    if invocation.args:
        return _test_archive_locally(invocation)
    report = _fetch_active_backup_report(Connection(invocation))
    if report.encrypted and not report.can_decrypt:
        command = format_command("kvorumctl", "backup", "test", report.archive)
        raise CommandError(
            "members cannot test encrypted backups. On a machine that has the key, run:"
            f" {command} --identity FILE"
        )
    with show_progress(f"Waiting for {escape_for_terminal(report.name)} to test the backup"):
        _request_backup_action(
            invocation, pb.BackupsRequest.TEST, "test", lambda new, old: new.tested > old.tested
        )
    write_stdout("The newest backup can be restored: all of its keys match the cluster\n")
    return 0


def _test_archive_locally(invocation: Invocation) -> int:
    from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
    from kvorum._cli.framework.backup_archives import (
        find_point,
        parse_request,
        temporary_download_dir,
    )
    from kvorum._member.mvcc.hash import KeyValueHash
    from kvorum._operations.backup.client_source import ClientBackupSource
    from kvorum._operations.backup.errors import VerificationError
    from kvorum._operations.backup.restore_point import RestorePoint
    from kvorum._operations.backup.verify import (
        check_hash_matches_cluster,
        download_and_hash,
        fetch_expected_hash,
        write_corruption_markers,
        write_verification_marker,
    )

    request = parse_request(invocation)
    with (
        temporary_download_dir(invocation) as directory,
        show_progress("Hashing the cluster's data"),
    ):

        async def find_newest(connections: ClusterConnections) -> tuple[RestorePoint, KeyValueHash]:
            source = await ClientBackupSource.connect(
                connections.transport, connections.view, time.time
            )
            named = request._replace(cluster=request.cluster or source.cluster)
            point = await find_point(invocation.args[0], invocation["identity"], named, directory)
            return point, await fetch_expected_hash(source, point.timeline.last_revision)

        point, expected = run_with_connections(invocation, find_newest)
        newest, [archive] = point.timeline, point.history.advice.archives
        try:
            loader = point.history.make_loader(newest)
            actual = download_and_hash(loader, newest, expected.rev, expected.compact_rev)
            check_hash_matches_cluster(actual, newest, expected)
        except VerificationError as error:
            asyncio.run(write_corruption_markers(archive, newest, error))
            raise
        asyncio.run(write_verification_marker(archive, newest, expected, time.time()))
    write_stdout("The newest backup can be restored: all of its keys match the cluster\n")
    return 0


def run_continuous_backup(invocation: Invocation) -> int:
    """Back up a cluster continuously until interrupted, as Kvorum members can do themselves."""
    from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
    from kvorum._common import log
    from kvorum._operations.backup.archive import Archive
    from kvorum._operations.backup.client_source import ClientBackupSource
    from kvorum._operations.backup.config import check_flags
    from kvorum._operations.backup.errors import BackupError
    from kvorum._operations.backup.protection import ProtectionFlags
    from kvorum._operations.backup.scheduler import BackupScheduler
    from kvorum._operations.backup.signing import SigningKey

    require_args(invocation, 0, 0, "backup run accepts no arguments")
    log.configure_logging(format="console")
    work_dir = Path(invocation["work-dir"]).expanduser()
    flags = ProtectionFlags(invocation["recipient"], invocation.explicit_flags.get("keep"))
    try:
        check_flags(flags, prefix="--")
        archive = Archive(invocation["to"], create=True)
        if invocation["signing-key"]:
            archive.signer = SigningKey.load(Path(invocation["signing-key"]))
    except (BackupError, ValueError) as error:
        raise CommandError(str(error), EXIT_BAD_ARGS) from None

    async def take_backups(connections: ClusterConnections) -> None:
        source = await ClientBackupSource.connect(
            connections.transport, connections.view, time.time
        )
        write_stdout(f"Backing up cluster {source.cluster:x} to {archive.url}\n")
        directory = work_dir / f"{source.cluster:x}"
        scheduler = BackupScheduler(
            source,
            archive,
            flags,
            full_interval=invocation["full"],
            directory=directory,
            unix_time=time.time,
        )
        await scheduler.run()

    run_with_connections(invocation, take_backups)
    return 0
