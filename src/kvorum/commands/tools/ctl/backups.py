"""``backup``: show and test the members' backups, or back up any cluster, including etcd."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvorum.client.errors import Refused
from kvorum.commands.tools.ctl.connection import Connection, check_words
from kvorum.commands.tools.ctl.insights import BACKUPS, UNKNOWN_METHOD, named
from kvorum.commands.tools.ctl.show import check_format, write, write_json
from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure
from kvorum.commands.tools.options import Invocation
from kvorum.common.gotext import size_text
from kvorum.common.pb import insightpb as pb
from kvorum.common.stdio import shown

FORMATS: Final = frozenset({"json", "simple"})
_LOOK: Final = 1.0
"""Seconds between two checks whether an operation has finished."""
_PATIENCE: Final = 30
"""Maximum number of checks until a member takes backups."""
_NOBODY: Final = (
    "backups are not enabled: start all members with --backup-to, which `kvorum up` also accepts,"
    " or see `kvorumctl backup run --help`"
)


def _ask(connection: Connection, request: pb.BackupsRequest) -> pb.BackupsResponse:
    try:
        answer = connection.ask(BACKUPS, request)
    except Refused as error:
        if error.code != UNKNOWN_METHOD:
            raise
        raise Failure(
            "etcd members cannot take backups: see `kvorumctl backup run --help`"
        ) from None
    if not answer.reports:
        raise Failure(_NOBODY)
    return answer


def show_all(call: Invocation) -> int:
    check_words(call, 0, 1, "backup list accepts at most one archive")
    name = check_format(call, FORMATS)
    if call.words:
        answer = pb.BackupsResponse(timelines=_contents(call))
    else:
        answer = _ask(Connection(call), pb.BackupsRequest(contents=True))
    if name == "json":
        write_json(named(answer))
    else:
        text = "".join(f"{shown(line)}\n" for line in lines(answer))
        write(text if text or answer.unlisted else "There are no backups yet\n")
    if answer.unlisted:
        raise Failure(answer.unlisted)
    return 0


def _contents(call: Invocation) -> list[pb.BackupTimeline]:
    # Imported here because these modules load slowly, and are rarely needed.
    from kvorum.commands.tools.archives import reported_backups
    from kvorum.sidecar.backup.archive import Archive
    from kvorum.sidecar.backup.contents import contents_of
    from kvorum.sidecar.backup.listing import look

    with reported_backups():
        return contents_of(asyncio.run(look(Archive(call.words[0]))), time.time())


def lines(answer: pb.BackupsResponse) -> Iterator[str]:
    """Yield the state of the backups, then what can be restored, the newest first."""
    for report in answer.reports:
        if report.taking:
            waiting = f" ({size_text(report.waiting)} not uploaded yet)" if report.waiting else ""
            yield f"{report.name} is backing up to {report.archive}{waiting}"
        if report.signing_key:
            yield f"{report.name} signs backups with the key {report.signing_key}"
        for error in report.errors:
            yield f"{report.name}: {error}"
    for archive, damage in {(one.archive, one.damage) for one in answer.reports if one.damage}:
        yield f"the newest backup in {archive} cannot be restored: {damage}"
    for timeline in answer.timelines:
        yield ""
        if timeline.unsigned:
            yield "not signed by a trusted key:"
        if not timeline.fulls:
            yield f"up to {_moment(timeline.ended)} UTC: no full backup yet"
            continue
        ended = f"{_moment(timeline.ended)} UTC"
        if timeline.broken:
            yield f"after {ended}: cannot be restored, because changes are damaged or missing"
        if timeline.begun:
            yield f"any moment from {_moment(timeline.begun)} to {ended}, revision {timeline.last}"
        else:
            yield f"up to {ended}: cannot be restored, because no full backup is intact"
        for full in timeline.fulls:
            tested = f", tested {_moment(full.tested)}" if full.HasField("tested") else ""
            then = f", then {size_text(full.changes_size)} of changes" if full.changes_size else ""
            yield (
                f"  {_moment(full.time)}  revision {full.revision}: {size_text(full.size)}"
                f"{', DAMAGED' if full.damaged else then}{tested}"
            )


def _moment(unix_ms: int) -> str:
    return f"{datetime.fromtimestamp(unix_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}"


def now(call: Invocation) -> int:
    """Request a full backup, and wait until it is finished."""
    check_words(call, 0, 0, "backup now accepts no arguments")
    done = _wish(call, pb.BackupsRequest.FULL, "full backup", lambda report: report.full)
    write(f"{done.name} has written a full backup to {done.archive}\n")
    return 0


def _wish(
    call: Invocation,
    wish: pb.BackupsRequest.Wish.ValueType,
    what: str,
    time_of: Callable[[pb.BackupReport], int],
) -> pb.BackupReport:
    """Request an operation, and wait until it is finished. Raises Failure if it fails."""
    connection = Connection(call)
    before = _taking(connection)
    report = _taking(connection, wish)
    while time_of(report) <= time_of(before):
        for error in report.errors:
            if error.startswith(what):
                where = "" if report.archive in error else f"{report.archive}: "
                raise Failure(f"{where}{error}. {report.name} will retry")
        time.sleep(_LOOK)
        report = _taking(connection)
    return report


def _taking(
    connection: Connection, wish: pb.BackupsRequest.Wish.ValueType = pb.BackupsRequest.NOTHING
) -> pb.BackupReport:
    """Return the report of the member that takes the backups. Raises Failure if there is none."""
    errors: list[str] = []
    for _ in range(_PATIENCE):
        answer = _ask(connection, pb.BackupsRequest(wish=wish))
        for report in answer.reports:
            if report.taking:
                return report
        errors = [error for report in answer.reports for error in report.errors]
        if errors:
            break
        # Members that have just started have not decided yet which of them takes the backups.
        time.sleep(_LOOK)
    why = ", ".join(errors) or "the members are still starting"
    raise Failure(f"no member is taking backups at the moment: {why}")


def test(call: Invocation) -> int:
    """Have a member test the newest backup in the members' archive, or test another archive
    here."""
    check_words(call, 0, 1, "backup test accepts at most one archive")
    if call.words:
        return _test_here(call)
    report = _taking(Connection(call))
    if report.encrypted:
        raise Failure(
            "members cannot test encrypted backups. On a machine that has the key, run:"
            f" kvorumctl backup test {report.archive} --identity FILE"
        )
    _wish(call, pb.BackupsRequest.TEST, "test", lambda report: report.tested)
    write("The newest backup can be restored: all of its keys match the cluster\n")
    return 0


def _test_here(call: Invocation) -> int:
    from kvorum.commands.tools.archives import open_archive
    from kvorum.commands.tools.ctl.streams import ClusterConnections, run
    from kvorum.sidecar.backup.client import ClientSource
    from kvorum.sidecar.backup.errors import FailedTest
    from kvorum.sidecar.backup.reading import check, hash_of, note_damage, note_test

    with open_archive(call.words[0], call) as archive:

        async def work(link: ClusterConnections) -> None:
            source = await ClientSource.open(link.transport, link.view, time.time)
            newest = await archive.newest(source.cluster)
            expected = await source.hash(newest.last)
            revision, compacted = expected.rev, expected.compact_rev
            try:
                check(await hash_of(archive.loader, newest, revision, compacted), newest, expected)
            except FailedTest as error:
                await note_damage(archive.archive, newest, error)
                raise
            await note_test(archive.archive, newest, expected, time.time())

        run(call, work)
    write("The newest backup can be restored: all of its keys match the cluster\n")
    return 0


def run_here(call: Invocation) -> int:
    """Back up a cluster continuously until interrupted, as Kvorum members can do themselves."""
    from kvorum.commands.tools.ctl.streams import ClusterConnections, run
    from kvorum.common import log
    from kvorum.sidecar.backup.archive import Archive
    from kvorum.sidecar.backup.client import ClientSource
    from kvorum.sidecar.backup.errors import BackupError
    from kvorum.sidecar.backup.keeping import read_rules
    from kvorum.sidecar.backup.signing import SigningKey
    from kvorum.sidecar.backup.taking import BackupPlan, Backups

    check_words(call, 0, 0, "backup run accepts no arguments")
    log.configure(format="console")
    recipient, work_dir = call["recipient"], Path(call["work-dir"]).expanduser()
    try:
        archive = Archive(call["to"], recipient=recipient, make=True)
        if call["signing-key"]:
            archive.signer = SigningKey.read(Path(call["signing-key"]))
        plan = BackupPlan(call["full"], read_rules(call["keep"]), tested=not recipient)
    except (BackupError, ValueError) as error:
        raise Failure(str(error), BAD_ARGUMENTS) from None

    async def work(link: ClusterConnections) -> None:
        source = await ClientSource.open(link.transport, link.view, time.time)
        write(f"Backing up cluster {source.cluster:x} to {archive.url}\n")
        folder = work_dir / f"{source.cluster:x}"
        await Backups(source, archive, plan, folder=folder, unix_time=time.time).run()

    run(call, work)
    return 0
