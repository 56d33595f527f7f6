"""``restore``, which creates the data directory for a member of a new cluster from a
backup archive."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.backup_archives import (
    find_point,
    format_point,
    is_archive_url,
    parse_request,
    resumable_download_dir,
)
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_INTERRUPTED, CommandError
from kvorum._cli.framework.go_format import encode_lossless
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import translate_file_errors
from kvorum._cli.utl.restore_snapshot import parse_restore_target
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.shell_commands import format_command
from kvorum._hosting.provisioning.restore import RestoreTarget, restore_data_dir
from kvorum._hosting.provisioning.source_database import SourceDatabase
from kvorum._member.backend import Bucket
from kvorum._member.bootstrap.initial_cluster import InitialCluster
from kvorum._operations.backup.advice import describe_unknown_retention
from kvorum._operations.backup.object_names import format_time
from kvorum._operations.backup.origin import Origin
from kvorum._operations.backup.protection import NOT_ENCRYPTED, UNKNOWN_RECIPIENT
from kvorum._operations.backup.restore_point import RestorePoint

_REPEATED_FLAGS: Final = (
    *("initial-cluster", "data-dir", "wal-dir", "prefix", "to-etcd"),
    *("cluster-id", "identity", "secret-file", "signed-by", "unsigned"),
)
"""The flags that are the same in the command for each member."""
DOWNLOAD_DIR_SUFFIX: Final = ".loaded"
"""Added to the name of the data directory for the directory with downloaded backups."""


def run_archive_restore(invocation: Invocation) -> int:
    if len(invocation.args) != 1 or not is_archive_url(invocation.args[0]):
        raise CommandError(
            "restore requires one archive, such as s3://bucket/prefix or file:///backups."
            " To restore a single backup file, run `kvorumutl snapshot restore FILE`",
            EXIT_BAD_ARGS,
        )
    token = invocation["initial-cluster-token"]
    target = parse_restore_target(invocation, token or secrets.token_hex(16))
    with resumable_download_dir(
        target.data_dir.with_name(target.data_dir.name + DOWNLOAD_DIR_SUFFIX)
    ) as directory:
        request = parse_request(invocation, invocation["at"])
        point = asyncio.run(
            find_point(invocation.args[0], invocation["identity"], request, directory)
        )
        _check_new_cluster_id(point, target.cluster)
        target = _complete_target(invocation, point, target)
        if len(target.cluster.members) > 1 and not token:
            sys.stdout.writelines(_format_commands(invocation, point, target))
            raise CommandError(
                "nothing was restored yet. So that all members get the same data, run each of"
                " these commands on the machine that its --name refers to",
                EXIT_BAD_ARGS,
            )
        _confirm_restore(point, target.data_dir, assume_yes=invocation["yes"])
        prefix = encode_lossless(invocation["prefix"])
        with (
            translate_file_errors(),
            show_progress("Restoring the backups"),
            # With a higher revision, the first start would compact the history anyway.
            point.open_view(prefix, keep_history=not target.revision_bump) as (view, path),
        ):
            if prefix and not any(view.chunks(Bucket.KEY, 1)):
                raise CommandError(f"no key starts with {invocation['prefix']}")
            source = SourceDatabase(path, True, path.stat().st_size, view, point.revision)
            restore_data_dir(source, target)
    sys.stdout.write(f"Restored revision {point.revision} to {target.data_dir}\n")
    if target.origin:
        sys.stderr.writelines(f"{note}\n" for note in _describe_protection(target.origin) if note)
    return 0


def _describe_protection(origin: Origin) -> Iterator[str]:
    yield describe_unknown_retention(origin)
    if (recipient := origin.restored.recipient.value) == UNKNOWN_RECIPIENT:
        yield "The backups are encrypted. To take more, the members need --backup-recipient."
    elif recipient != NOT_ENCRYPTED:
        yield f"The new cluster's backups will be encrypted for {recipient}."


def _check_new_cluster_id(point: RestorePoint, cluster: InitialCluster) -> None:
    catalog = point.history.advice.catalog
    if cluster.cluster_id in point.line.family or catalog.find_cluster(cluster.cluster_id):
        raise CommandError(
            f"this token creates the ID {cluster.cluster_id:x}, which a cluster in the archive has."
            " Run the command without --initial-cluster-token. If the other members are already"
            " running, replace this one instead: see `kvorumctl member replace --help`",
            EXIT_BAD_ARGS,
        )


def _complete_target(
    invocation: Invocation, point: RestorePoint, target: RestoreTarget
) -> RestoreTarget:
    """Add the first revision and the origin."""
    first = point.revision
    if target.revision_bump:
        first = invocation["first-revision"] or (
            point.highest_revision + target.revision_bump
            if "bump-revision" in invocation.explicit_flags
            else point.choose_first_revision()
        )
        if first <= point.highest_revision:
            raise CommandError(
                f"the archive already has revision {point.highest_revision}. Run the command"
                " without --at, --first-revision and --initial-cluster-token",
                EXIT_BAD_ARGS,
            )
    # A line of history never has a revision twice.
    is_successor = first >= point.highest_revision and not invocation["prefix"]
    origin = point.make_origin() if is_successor else point.make_copy_origin()
    return target._replace(
        revision_bump=first - point.revision, origin=None if target.to_etcd else origin
    )


def _format_commands(
    invocation: Invocation, point: RestorePoint, target: RestoreTarget
) -> list[str]:
    words = ["kvorumutl", "restore", invocation.args[0], "--at", format_point(point)]
    if target.revision_bump:
        words += "--first-revision", str(point.revision + target.revision_bump)
    else:
        words += "--bump-revision", "0"
    words += "--initial-cluster-token", target.cluster.token
    for flag in _REPEATED_FLAGS:
        if value := invocation[flag]:
            words += [f"--{flag}"] if value is True else [f"--{flag}", value]
    return [
        format_command(
            *words, "--name", name, "--initial-advertise-peer-urls", ",".join(map(str, urls))
        )
        + "\n"
        for name, urls in target.cluster.members.items()
    ]


def _confirm_restore(point: RestorePoint, data_dir: Path, *, assume_yes: bool) -> None:
    """Describe what will be restored, and ask for confirmation in a terminal."""
    chain = point.chain
    # The last file may have changes after the revision, which are not restored.
    end = f"{format_time(chain.end_time)} UTC" if point.is_newest else "that revision"
    size = sum(backup.size for backup in (chain.full, *chain.changes))
    sys.stderr.write(
        f"Restoring revision {point.revision} of cluster {point.timeline.cluster:x} to {data_dir},"
        f" from the full backup of {format_time(chain.full.time)} UTC and {len(chain.changes)}"
        f" files with changes up to {end}. Download size: {format_byte_size(size)}\n"
    )
    if (last := point.timeline.last_revision) > point.revision:
        sys.stderr.write(f"The later writes, up to revision {last}, are left out\n")
    # Scripts do not have to confirm this, because nothing is overwritten.
    if assume_yes or not sys.stdin.isatty():
        return
    sys.stderr.write("Continue? [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was restored", EXIT_INTERRUPTED)
