"""Declares the commands of ``kvorumutl``: those of etcdutl, and additional ones."""

from __future__ import annotations

import gc
from typing import Final

from kvorum._cli.framework import runner
from kvorum._cli.framework.argparser import BOOL, DURATION, INT, STRING, UINT, Command, Flag

DATA_DIR_FLAG: Final = Flag(
    "data-dir", STRING, "data directory of a stopped etcd or Kvorum member", required=True
)
DEFAULT_PEER_URL: Final = "http://localhost:2380"
DEFAULT_MMAP_BYTES: Final = 10 << 30

SNAPSHOT_RESTORE_COMMAND: Final = Command(
    "restore FILE",
    "Create the data directory for a member of a new cluster from a backup file",
    ".utl.restore_snapshot:run_snapshot_restore",
    Flag("data-dir", STRING, "data directory to create (default: NAME.etcd)"),
    Flag("wal-dir", STRING, "directory for the write-ahead log (default: in the data directory)"),
    Flag("name", STRING, "name of this member", default="default"),
    Flag(
        "initial-cluster",
        STRING,
        "all members of the new cluster, as name=peerURL pairs separated by commas",
        default=f"default={DEFAULT_PEER_URL}",
    ),
    Flag(
        "initial-cluster-token", STRING, "unique token of the new cluster", default="etcd-cluster"
    ),
    Flag(
        "initial-advertise-peer-urls",
        STRING,
        "peer URLs of this member, separated by commas",
        default=DEFAULT_PEER_URL,
    ),
    Flag(
        "skip-hash-check",
        BOOL,
        "accept a file without a checksum, such as the database of a member",
    ),
    Flag("bump-revision", UINT, "increase the revision by this number"),
    Flag(
        "mark-compacted", BOOL, "mark earlier revisions as compacted; required with --bump-revision"
    ),
    Flag(
        "initial-memory-map-size",
        UINT,
        "accepted for compatibility with etcdutl, but ignored",
        default=DEFAULT_MMAP_BYTES,
    ),
    Flag(
        "to-etcd",
        BOOL,
        "create a data directory for etcd; Kvorum can also start on it, and converts it",
    ),
)

_POINT_IN_TIME_FLAGS: Final = (
    Flag(
        "at",
        STRING,
        "revision or time, such as '2026-12-20 10:41:05'; in UTC unless it has an offset "
        "(default: the newest)",
    ),
    *runner.ARCHIVE_FLAGS,
)
_SNAPSHOT_ONLY_FLAGS: Final = frozenset(
    ("bump-revision", "initial-memory-map-size", "mark-compacted", "skip-hash-check")
) | {"initial-cluster-token"}

ARCHIVE_RESTORE_COMMAND: Final = Command(
    "restore ARCHIVE",
    "Create the data directory for a member of a new cluster from continuous backups",
    ".utl.restore_archive:run_archive_restore",
    *_POINT_IN_TIME_FLAGS,
    Flag("prefix", STRING, "only restore keys that start with this prefix"),
    Flag(
        "bump-revision",
        UINT,
        "start this far above the archive's highest revision; with 0, keep the revision and its "
        "history. Without this flag, start above all earlier restores, by the clock",
        default=1_000_000_000,
    ),
    Flag(
        "first-revision", UINT, "start at this revision; the command prints it for several members"
    ),
    Flag(
        "initial-cluster-token", STRING, "unique token of the new cluster (default: a random one)"
    ),
    Flag("yes", BOOL, "do not ask for confirmation"),
    *(flag for flag in SNAPSHOT_RESTORE_COMMAND.flags if flag.name not in _SNAPSHOT_ONLY_FLAGS),
)

LOCAL_RESTORE_COMMAND: Final = Command(
    "restore-local FILE|ARCHIVE",
    "Create a store for embed.local from a backup file, or from continuous backups",
    ".utl.restore_local:run_local_restore",
    Flag("data-dir", STRING, "directory to create, which embed.local then opens", required=True),
    Flag(
        "bump-revision",
        UINT,
        "start at least this far above the backup's highest revision (default: far enough that no "
        "token of a lock is used twice)",
    ),
    *(flag for flag in SNAPSHOT_RESTORE_COMMAND.flags if flag.name == "skip-hash-check"),
    *_POINT_IN_TIME_FLAGS,
)

EXPORT_COMMAND: Final = Command(
    "export FILE|DIRECTORY|ARCHIVE [prefix]",
    "Print the keys of a backup or of a stopped member as JSON or YAML",
    ".utl.export_keys:run_export",
    *_POINT_IN_TIME_FLAGS,
    *runner.EXPORT_FLAGS,
)

MIGRATE_COMMAND: Final = Command(
    "migrate",
    "Prepare a stopped member's data directory for another release, or for etcd",
    ".utl.migrate:run_migrate",
    DATA_DIR_FLAG,
    Flag("target-version", STRING, "release that will use the data, as X.Y; at least 3.5"),
    Flag("force", BOOL, "set the version even if the data is not compatible with it"),
    Flag("to-etcd", BOOL, "convert the database from Kvorum's format to etcd's"),
)

UPGRADE_COMMAND: Final = Command(
    "upgrade DIRECTORY|ARCHIVE",
    "Convert a stopped member's directory, or an archive, from an earlier release of Kvorum",
    ".utl.upgrade:run_upgrade",
    Flag("signing-key", STRING, "file with the private key that signs the converted backups"),
    Flag(
        "secret-file",
        STRING,
        "trust the secrets of embed.join in these files, separated by commas; the first one signs",
    ),
    Flag("signed-by", STRING, "also trust these public keys, separated by commas"),
    Flag("unsigned", BOOL, "also convert backups without a signature, and sign them like the rest"),
    Flag("drop-signatures", BOOL, "check the signatures, and leave the converted backups unsigned"),
)

ROOT_COMMAND: Final = Command(
    "kvorumutl",
    "Work on backups and data directories of etcd and of Kvorum.",
    "",
    runner.VERSION_FLAG,
    shared_flags=[
        Flag(
            "write-out",
            STRING,
            "output format: fields, json, simple or table",
            short="w",
            default="simple",
            choices=["fields", "json", "simple", "table"],
        ),
        Flag(
            "timeout",
            DURATION,
            "how long to wait for a database that is in use; 0 means no limit",
            default=10.0,
        ),
    ],
    commands=[
        Command(
            "accept-log-loss",
            "Let a member start with an outdated log, after all members were rolled back together",
            ".utl.salvage:run_accept_log_loss",
            Flag("data-dir", STRING, "data directory of the stopped member"),
        ),
        runner.COMPLETION_COMMAND,
        Command(
            "defrag",
            "Release unused space in the database of a stopped member",
            ".utl.defrag:run_defrag",
            DATA_DIR_FLAG,
        ),
        EXPORT_COMMAND,
        Command(
            "hashkv FILE|DIRECTORY",
            "Show the hash of all keys and their history, which members compare",
            ".utl.hashkv:run_hashkv",
            Flag("rev", INT, "last revision to include (default: the newest)"),
        ),
        runner.HELP_COMMAND,
        MIGRATE_COMMAND,
        ARCHIVE_RESTORE_COMMAND,
        LOCAL_RESTORE_COMMAND,
        Command(
            "snapshot",
            "Inspect and restore backup files",
            commands=[
                SNAPSHOT_RESTORE_COMMAND,
                Command(
                    "status FILE|DIRECTORY",
                    "Show the hash, revision, number of keys, size and version of a backup",
                    ".utl.snapshot_status:run_snapshot_status",
                ),
            ],
        ),
        Command(
            "salvage",
            "Drop the damaged records of a member that cannot start, and keep the rest",
            ".utl.salvage:run_salvage",
            Flag("data-dir", STRING, "data directory of the stopped member"),
            Flag("from", STRING, "copy the records from another member's kvorum.mdb instead"),
        ),
        UPGRADE_COMMAND,
        Command(
            "verify FILE|DIRECTORY",
            "Check a data directory or a backup for damage, and report what is lost",
            ".utl.verify:run_verify",
            Flag(
                "wal-dir",
                STRING,
                "directory of the write-ahead log (default: in the data directory)",
            ),
        ),
        runner.VERSION_COMMAND,
    ],
)


def main() -> int:
    # The garbage collector would repeatedly scan millions of records and find nothing.
    gc.disable()
    return runner.main(ROOT_COMMAND)


if __name__ == "__main__":
    import sys

    sys.exit(main())
