"""``kvorum up --restore-from``: the first member of a cluster gets its data from backups."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.up.bootstrap import DataCreator
from kvorum._common import log
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.archive_restore import (
    RestoreSource,
    check_archive_unused,
    plan_restore,
    restore,
)
from kvorum._hosting.provisioning.cluster_settings import choose_initial_settings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_member_config
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import LinePrinter
from kvorum._hosting.provisioning.successor import hash_password
from kvorum._member.bootstrap.initial_cluster import InitialCluster
from kvorum._operations.backup.advice import Caller, describe_unknown_retention
from kvorum._operations.backup.origin import load_origin
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, is_public_key


def prepare_restore(
    args: argparse.Namespace, directory: str, backup_to: str, print_line: LinePrinter
) -> DataCreator | None:
    """Choose the backups, and return what restores them; None if the archive is empty. Raises
    SetupError."""
    keys = args.signed_by.split(",") if args.signed_by else []
    if not all(map(is_public_key, keys)):
        raise SetupError("--signed-by: expected a public key of 64 hexadecimal digits.")
    keys += [NO_KEY, ANY_KEY] if args.unsigned else []
    source = RestoreSource(Caller.UP, args.restore_from, backup_to, keys, args.identity)
    MemberDir(directory).create()
    with _as_sentence():
        plan = plan_restore(source, directory)
    if plan is None:
        print_line("The archive has no backups, so the cluster starts empty.")
        return None

    def create_data(member_dir: MemberDir, access: AdminConnectionSettings) -> None:
        log.set_log_level("warn")  # until the member starts, the log goes to the terminal
        config = load_member_config(member_dir.draft_config_file)
        with _as_sentence(), show_progress("Restoring the backups"):
            restore(
                source,
                plan,
                InitialCluster(config.name, config.initial_members, config.initial_cluster_token),
                member_dir.bootstrap_data_dir,
                password_hash=hash_password(access.password, config.initial_cluster_token),
                initial_settings=choose_initial_settings(member_dir),
            )
        print_line(
            f"Restored {plan.describe()}. Users keep their passwords, but the cluster has a new CA."
        )
        origin = load_origin(Path(member_dir.bootstrap_data_dir, "member"))
        if backup_to and (note := describe_unknown_retention(origin)):
            print_line(note)

    return create_data


def require_unused_archive(url: str) -> None:
    """Raise SetupError if a new, empty cluster must not back up to this archive."""
    with _as_sentence():
        check_archive_unused(url, Caller.UP)


@contextmanager
def _as_sentence() -> Iterator[None]:
    try:
        yield
    except SetupError as error:
        raise SetupError(f"{str(error)[0].upper()}{str(error)[1:]}.") from None
