"""``snapshot restore``, which creates the data directory for a member of a new cluster from a
backup."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import (
    resolve_database_path,
    translate_file_errors,
)
from kvorum._cli.utl.snapshot_digest import DigestVerifier
from kvorum._common.tuning import tune_malloc
from kvorum._hosting.provisioning.restore import (
    RestoreTarget,
    list_leases_until_restore,
    restore_data_dir,
)
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.bootstrap.dns_resolver import DnsResolver
from kvorum._member.bootstrap.initial_cluster import (
    InitialCluster,
    check_advertised_peer_urls,
    validate_initial_cluster,
)
from kvorum._member.bootstrap.url_match import UrlListComparator
from kvorum._member.file_names import QUARANTINE_SUFFIX, UNFINISHED_RESTORE_DIR
from kvorum._member.server.errors import StartError
from kvorum._member.wal.segment_names import QUARANTINE_DIR_PREFIX
from kvorum._wire.net.urls import URL, parse_initial_cluster, parse_urls


def run_snapshot_restore(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise CommandError("snapshot restore requires exactly one argument", EXIT_BAD_ARGS)
    if bool(invocation["bump-revision"]) != invocation["mark-compacted"]:
        raise CommandError("--mark-compacted required if --revision-bump > 0", EXIT_BAD_ARGS)
    target = parse_restore_target(invocation, invocation["initial-cluster-token"])
    backup = Path(invocation.args[0])
    tune_malloc()  # otherwise, each batch of records would get new memory from the kernel
    with translate_file_errors(), show_progress("Opening the database"):
        if not backup.exists():
            # Opening the file raises an error with the right message.
            backup.open("rb").close()
        source_path = resolve_database_path(backup)
        digest = DigestVerifier(source_path, required=not invocation["skip-hash-check"])
        with digest, open_database_readonly(source_path, invocation["timeout"]) as source:
            target = target._replace(revoked_leases=list_leases_until_restore(source))
            restore_data_dir(source, target, digest.check)
    return 0


def parse_restore_target(invocation: Invocation, token: str) -> RestoreTarget:
    data_dir = Path(invocation["data-dir"] or f"{invocation['name']}.etcd")
    cluster = _parse_initial_cluster(invocation, token)
    if data_dir.exists() and not _is_data_dir_unused(data_dir):
        raise CommandError(f'data-dir "{data_dir}" not empty or could not be read')
    wal_dir = Path(invocation["wal-dir"]) if invocation["wal-dir"] else None
    # Unlike etcdutl, accept an unused directory, because a mount point cannot be removed.
    if wal_dir is not None and wal_dir.exists() and not _is_wal_dir_unused(wal_dir):
        raise CommandError(f'wal-dir "{wal_dir}" exists')
    return RestoreTarget(
        data_dir, wal_dir, cluster, invocation["to-etcd"], invocation["bump-revision"]
    )


def _is_wal_dir_unused(wal_dir: Path) -> bool:
    try:
        names = os.listdir(wal_dir)
    except OSError:
        return False
    # A former log leaves its preallocated files behind.
    return all(
        name == "lost+found" or name.startswith(QUARANTINE_DIR_PREFIX) or name.endswith(".tmp")
        for name in names
    )


def _is_data_dir_unused(data_dir: Path) -> bool:
    try:
        names = set(os.listdir(data_dir)) - {"lost+found", UNFINISHED_RESTORE_DIR}
    except OSError:
        return False
    # If a member's files were quarantined, the rest belongs to it, too, such as its certificates.
    has_quarantined_member = any(name.startswith(f"member{QUARANTINE_SUFFIX}") for name in names)
    return not names or (has_quarantined_member and "member" not in names)


def _parse_initial_cluster(invocation: Invocation, token: str) -> InitialCluster:
    """Return the members of the new cluster. Raises `CommandError` if the flags are
    inconsistent."""
    try:
        advertised = parse_urls(invocation["initial-advertise-peer-urls"])
        members = parse_initial_cluster(invocation["initial-cluster"])
        cluster = InitialCluster(invocation["name"], members, token)
        validate_initial_cluster(cluster)
        if advertised != members[cluster.name]:  # equal URLs need neither DNS nor asyncio
            asyncio.run(_check_advertised_urls(advertised, cluster))
    except (ValueError, StartError) as error:
        raise CommandError(str(error)) from None
    return cluster


async def _check_advertised_urls(advertised: tuple[URL, ...], cluster: InitialCluster) -> None:
    await check_advertised_peer_urls(advertised, cluster, UrlListComparator(DnsResolver()))
