"""Declares the commands of ``kvorumctl`` for keys and leases."""

from __future__ import annotations

from typing import Final

from kvorum._cli.framework.argparser import (
    BOOL,
    DURATION,
    INT,
    STRING,
    UINT,
    Command,
    Flag,
)
from kvorum._cli.framework.runner import (
    ARCHIVE_FLAGS,
    EXPORT_FLAGS,
)

_KEY_COMPLETER: Final = ".ctl.key_completion:complete_keys"

PREFIX_FLAG: Final = Flag("prefix", BOOL, "all keys that start with this one")
FROM_KEY_FLAG: Final = Flag("from-key", BOOL, "this key and all keys after it")
_PREV_KV_FLAG: Final = Flag("prev-kv", BOOL, "also print the previous value")
CONSISTENCY_FLAG: Final = Flag(
    "consistency",
    STRING,
    "l (linearizable) for the latest data; s (serializable) for one member's data, which "
    "may be outdated",
    default="l",
    choices=("l", "s"),
)

GET_COMMAND: Final = Command(
    "get <key> [range_end]",
    "Print a key or a range of keys",
    ".ctl.kv_commands:run_get",
    CONSISTENCY_FLAG,
    Flag("count-only", BOOL, "print only the number of keys; requires -w fields"),
    FROM_KEY_FLAG,
    Flag("keys-only", BOOL, "print only the keys"),
    Flag("limit", INT, "maximum number of keys"),
    Flag("max-create-rev", INT, "only keys created at this revision or earlier"),
    Flag("max-mod-rev", INT, "only keys last changed at this revision or earlier"),
    Flag("min-create-rev", INT, "only keys created at this revision or later"),
    Flag("min-mod-rev", INT, "only keys last changed at this revision or later"),
    Flag("order", STRING, "sort order: ASCEND or DESCEND", choices=("ASCEND", "DESCEND")),
    PREFIX_FLAG,
    Flag("print-value-only", BOOL, "print only the values; requires -w simple"),
    Flag("rev", INT, "read the data as of this revision"),
    Flag(
        "sort-by",
        STRING,
        "sort by CREATE, KEY, MODIFY, VALUE or VERSION",
        choices=("CREATE", "KEY", "MODIFY", "VALUE", "VERSION"),
    ),
    Flag("stream", BOOL, "receive the result in parts; requires etcd 3.7 or Kvorum"),
    complete=_KEY_COMPLETER,
)
PUT_COMMAND: Final = Command(
    "put <key> <value, or standard input>",
    "Write a key",
    ".ctl.kv_commands:run_put",
    Flag("ignore-lease", BOOL, "keep the lease of the key"),
    Flag("ignore-value", BOOL, "keep the value of the key"),
    Flag("lease", STRING, "hexadecimal ID of the lease to attach the key to", default="0"),
    _PREV_KV_FLAG,
    complete=_KEY_COMPLETER,
)
DELETE_COMMAND: Final = Command(
    "del <key> [range_end]",
    "Delete a key or a range of keys",
    ".ctl.kv_commands:run_delete",
    FROM_KEY_FLAG,
    PREFIX_FLAG,
    _PREV_KV_FLAG,
    Flag("range", BOOL, "delete a range without waiting 2s first"),
    complete=_KEY_COMPLETER,
)
WATCH_COMMAND: Final = Command(
    "watch [key] [range_end] [-- command args...]",
    "Print changes to a key or a range, or run a command for each change",
    ".ctl.watch:run_watch",
    Flag("interactive", BOOL, "read watch commands from standard input", short="i"),
    PREFIX_FLAG,
    _PREV_KV_FLAG,
    Flag("progress-notify", BOOL, "print progress notifications while there are no changes"),
    Flag("rev", INT, "start at this revision"),
    complete=_KEY_COMPLETER,
)
KEY_COMMANDS: Final = (
    Command(
        "compaction <revision>",
        "Delete the history before a revision",
        ".ctl.kv_commands:run_compaction",
        Flag("physical", BOOL, "wait until the history has been deleted from the database"),
    ),
    DELETE_COMMAND,
    Command(
        "edit <key>",
        "Edit a value in your editor",
        ".ctl.edit_value:run_edit",
        complete=_KEY_COMPLETER,
    ),
    Command(
        "export [prefix]",
        "Print all keys with a prefix as JSON or YAML",
        ".ctl.import_export:run_export",
        *EXPORT_FLAGS,
        complete=_KEY_COMPLETER,
    ),
    GET_COMMAND,
    Command(
        "history [prefix]",
        "Show who wrote or deleted keys, and when",
        ".ctl.history:run_history",
        Flag("after", UINT, "show changes after this revision, instead of --since"),
        Flag("since", DURATION, "how far to look back", default=3600.0),
        complete=_KEY_COMPLETER,
    ),
    Command(
        "import [file, or standard input]",
        "Write the keys from a JSON or YAML file, as export creates it",
        ".ctl.import_export:run_import",
        Flag("prefix", STRING, "add this prefix to each key"),
    ),
    Command(
        "lease",
        "Manage leases",
        commands=(
            Command(
                "grant <ttl>",
                "Create a lease with a time to live in seconds",
                ".ctl.lease_commands:run_lease_grant",
            ),
            Command(
                "keep-alive <lease id>",
                "Renew a lease until you press Ctrl-C",
                ".ctl.lease_commands:run_lease_keep_alive",
                Flag("once", BOOL, "renew the lease only once"),
            ),
            Command("list", "List all leases", ".ctl.lease_commands:run_lease_list"),
            Command(
                "revoke <lease id>",
                "Revoke a lease and delete its keys",
                ".ctl.lease_commands:run_lease_revoke",
            ),
            Command(
                "timetolive <lease id>",
                "Show the remaining time of a lease",
                ".ctl.lease_commands:run_lease_timetolive",
                Flag("keys", BOOL, "also print the keys attached to the lease"),
            ),
        ),
    ),
    PUT_COMMAND,
    Command(
        "tree [prefix]",
        "Show keys as a tree, split at slashes",
        ".ctl.key_tree:run_tree",
        Flag("depth", INT, "maximum number of levels; below them, only count the keys"),
        complete=_KEY_COMPLETER,
    ),
    Command(
        "undo <prefix>",
        "Return all keys with a prefix to an earlier state; shows the changes and asks first",
        ".ctl.undo:run_undo",
        Flag(
            "at",
            STRING,
            "revision or UTC time to return to, such as 10:42:00 or '2026-12-20 10:42:00'",
        ),
        Flag("from", STRING, "backup archive to read from, if the history was compacted"),
        Flag(
            "leased",
            BOOL,
            "include keys with a lease: restore old ones without it, delete new ones",
        ),
        Flag("yes", BOOL, "do not ask for confirmation"),
        *ARCHIVE_FLAGS,
        complete=_KEY_COMPLETER,
    ),
    Command(
        "txn",
        "Run a transaction from standard input",
        ".ctl.txn:run_txn",
        Flag("interactive", BOOL, "show prompts for each part of the transaction", short="i"),
    ),
    WATCH_COMMAND,
)
