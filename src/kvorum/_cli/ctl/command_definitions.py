"""Declares the commands and flags of ``kvorumctl``: those of etcdctl 3.7, and additional ones."""

from __future__ import annotations

from typing import Final

from kvorum._cli.framework.argparser import (
    BOOL,
    DURATION,
    INT,
    STRING,
    STRINGS,
    UINT,
    Command,
    Flag,
    set_help_section,
)
from kvorum._cli.framework.runner import (
    ARCHIVE_FLAGS,
    COMPLETION_COMMAND,
    EXPORT_FLAGS,
    HELP_COMMAND,
    KEY_FLAGS,
    VERSION_COMMAND,
    VERSION_FLAG,
)

_KEY_COMPLETER: Final = ".ctl.key_completion:complete_keys"
_OUTPUT_FORMATS: Final = ("fields", "json", "protobuf", "simple", "table")

GLOBAL_FLAGS: Final = (
    Flag("auth-jwt-token", STRING, "JWT to authenticate with, instead of a user and password"),
    Flag("cacert", STRING, "file with the CA certificates that verify the servers"),
    Flag("cert", STRING, "file with the client certificate"),
    Flag(
        "command-timeout",
        DURATION,
        "timeout for commands, except those that run until you stop them",
        default=5.0,
    ),
    Flag("debug", BOOL, "log what the client does to standard error"),
    Flag("dial-timeout", DURATION, "timeout for connecting to a server", default=2.0),
    Flag("discovery-srv", STRING, "domain whose SRV records list the servers", short="d"),
    Flag("discovery-srv-name", STRING, "suffix for the service names in SRV queries"),
    Flag(
        "endpoints",
        STRINGS,
        "addresses of the servers, separated by commas",
        default=("127.0.0.1:2379",),
    ),
    Flag("hex", BOOL, "print bytes and IDs in hexadecimal"),
    Flag("insecure-discovery", BOOL, "accept SRV records of servers without TLS", default=True),
    Flag(
        "insecure-skip-tls-verify", BOOL, "do not verify the server's certificate; only for tests"
    ),
    Flag(
        "insecure-transport",
        BOOL,
        "connect without TLS unless a certificate is given",
        default=True,
    ),
    Flag("keepalive-time", DURATION, "interval between pings; at least 6s", default=2.0),
    Flag("keepalive-timeout", DURATION, "how long to wait for the response to a ping", default=6.0),
    Flag("key", STRING, "file with the private key of the client certificate"),
    Flag("max-recv-bytes", INT, "maximum size of a response; 0 means 2 GiB"),
    Flag("max-request-bytes", INT, "maximum size of a request; 0 means 2 MiB"),
    Flag("password", STRING, "password of the user"),
    Flag(
        "user",
        STRING,
        "user, as name or name:password; if the password is missing, you are asked for it",
    ),
    Flag(
        "write-out", STRING, "output format", short="w", default="simple", choices=_OUTPUT_FORMATS
    ),
)

_PREFIX_FLAG: Final = Flag("prefix", BOOL, "all keys that start with this one")
_FROM_KEY_FLAG: Final = Flag("from-key", BOOL, "this key and all keys after it")
_PREV_KV_FLAG: Final = Flag("prev-kv", BOOL, "also print the previous value")
_CLUSTER_FLAG: Final = Flag(
    "cluster", BOOL, "use all members of the cluster instead of --endpoints"
)
_CONSISTENCY_FLAG: Final = Flag(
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
    _CONSISTENCY_FLAG,
    Flag("count-only", BOOL, "print only the number of keys; requires -w fields"),
    _FROM_KEY_FLAG,
    Flag("keys-only", BOOL, "print only the keys"),
    Flag("limit", INT, "maximum number of keys"),
    Flag("max-create-rev", INT, "only keys created at this revision or earlier"),
    Flag("max-mod-rev", INT, "only keys last changed at this revision or earlier"),
    Flag("min-create-rev", INT, "only keys created at this revision or later"),
    Flag("min-mod-rev", INT, "only keys last changed at this revision or later"),
    Flag("order", STRING, "sort order: ASCEND or DESCEND", choices=("ASCEND", "DESCEND")),
    _PREFIX_FLAG,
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
    _FROM_KEY_FLAG,
    _PREFIX_FLAG,
    _PREV_KV_FLAG,
    Flag("range", BOOL, "delete a range without waiting 2s first"),
    complete=_KEY_COMPLETER,
)
WATCH_COMMAND: Final = Command(
    "watch [key] [range_end] [-- command args...]",
    "Print changes to a key or a range, or run a command for each change",
    ".ctl.watch:run_watch",
    Flag("interactive", BOOL, "read watch commands from standard input", short="i"),
    _PREFIX_FLAG,
    _PREV_KV_FLAG,
    Flag("progress-notify", BOOL, "print progress notifications while there are no changes"),
    Flag("rev", INT, "start at this revision"),
    complete=_KEY_COMPLETER,
)
_KEY_COMMANDS: Final = (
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

_PEER_URLS_FLAG: Final = Flag(
    "peer-urls", STRING, "URLs at which other members can reach it, separated by commas"
)
_CLUSTER_COMMANDS: Final = (
    Command(
        "alarm",
        "List or clear alarms",
        commands=(
            Command(
                "disarm",
                "Clear all alarms",
                ".ctl.alarm_downgrade_leader_commands:run_alarm_disarm",
            ),
            Command(
                "list", "List all alarms", ".ctl.alarm_downgrade_leader_commands:run_alarm_list"
            ),
        ),
    ),
    Command(
        "autopilot",
        "Show, pause or resume the cluster's automatic maintenance",
        commands=(
            Command(
                "pause",
                "Stop the autopilot from acting until you resume it",
                ".ctl.autopilot_commands:run_autopilot_pause",
            ),
            Command(
                "resume",
                "Let the autopilot act again",
                ".ctl.autopilot_commands:run_autopilot_resume",
            ),
            Command(
                "status",
                "Show what the autopilot is doing, and what it has done",
                ".ctl.autopilot_commands:run_autopilot_status",
            ),
        ),
    ),
    Command(
        "backup",
        "Manage continuous backups, including those of etcd clusters",
        commands=(
            Command(
                "choose CLUSTER[/TIMELINE] ARCHIVE [archive]",
                "Choose the cluster to restore, if an archive has several lines of history",
                ".ctl.backup_choose:run_backup_choose",
                Flag("at", UINT, "give up the writes after this revision of the timeline"),
                *KEY_FLAGS,
                Flag(
                    "signing-key",
                    STRING,
                    "sign with the key in this file (default: the key of this machine's member)",
                ),
            ),
            Command(
                "list [archive]",
                "Show the lines of history, and the times that can be restored",
                ".ctl.backup_commands:run_backup_list",
            ),
            Command("now", "Take a full backup now", ".ctl.backup_commands:run_backup_now"),
            Command(
                "run",
                "Back up a Kvorum or etcd cluster from this machine until you press Ctrl-C",
                ".ctl.backup_commands:run_continuous_backup",
                Flag("full", DURATION, "interval between full backups", default=86400.0),
                Flag("keep", STRING, "which backups to keep, like the server's --backup-keep"),
                Flag(
                    "recipient",
                    STRING,
                    "public key (age) to encrypt for, like the server's --backup-recipient",
                ),
                Flag(
                    "signing-key",
                    STRING,
                    "file with the key that signs backups, like the server's --backup-signing-key",
                ),
                Flag(
                    "to",
                    STRING,
                    "where to store the backups, such as s3://bucket/prefix",
                    required=True,
                ),
                Flag(
                    "work-dir",
                    STRING,
                    "directory for data that is not uploaded yet",
                    default="~/.local/state/kvorum-backup",
                ),
            ),
            Command(
                "test [archive]",
                "Read the newest backup and compare it with the cluster",
                ".ctl.backup_commands:run_backup_test",
                *ARCHIVE_FLAGS,
            ),
        ),
    ),
    Command(
        "config",
        "Show or change the cluster's quota, history and log level, without a restart",
        commands=(
            Command(
                "get [name]",
                "Show all settings, or one value",
                ".ctl.config_commands:run_config_get",
            ),
            Command(
                "reset <name>",
                "Return a setting to the value that a new cluster gets",
                ".ctl.config_commands:run_config_reset",
            ),
            Command(
                "set <name> <value>",
                "Change quota-backend-bytes, auto-compaction-retention or log-level",
                ".ctl.config_commands:run_config_set",
            ),
        ),
    ),
    Command(
        "defrag",
        "Release unused space in the members' databases",
        ".ctl.endpoint_commands:run_defrag",
        _CLUSTER_FLAG,
    ),
    Command(
        "doctor",
        "Diagnose the cluster and suggest fixes; exits with 1 for warnings and 2 for failures",
        ".ctl.doctor.command:run_doctor",
        Flag("release", STRING, "fail unless every member runs this version of Kvorum"),
    ),
    Command(
        "downgrade",
        "Downgrade the cluster to an earlier version",
        commands=(
            Command(
                "cancel", "Cancel a downgrade", ".ctl.alarm_downgrade_leader_commands:run_downgrade"
            ),
            Command(
                "enable <version>",
                "Start a downgrade",
                ".ctl.alarm_downgrade_leader_commands:run_downgrade",
            ),
            Command(
                "validate <version>",
                "Check whether a downgrade is possible",
                ".ctl.alarm_downgrade_leader_commands:run_downgrade",
            ),
        ),
    ),
    Command(
        "endpoint",
        "Check members individually",
        shared_flags=(_CLUSTER_FLAG,),
        commands=(
            Command(
                "hashkv",
                "Show a hash of each member's keys and their history",
                ".ctl.endpoint_commands:run_endpoint_hashkv",
                Flag("rev", INT, "last revision to include; 0 means the newest"),
            ),
            Command(
                "health",
                "Check whether members can serve requests",
                ".ctl.endpoint_commands:run_endpoint_health",
                Flag("wait", DURATION, "how long to wait until all members are healthy"),
            ),
            Command(
                "status",
                "Show each member's version, database size and Raft status",
                ".ctl.endpoint_commands:run_endpoint_status",
            ),
        ),
    ),
    Command(
        "events",
        "Show events in the cluster, such as changes of leaders, members, alarms and users",
        ".ctl.cluster_events:run_events",
        Flag("since", DURATION, "how far to look back", default=3600.0),
    ),
    Command(
        "queues [text]",
        "Show the queues whose names contain a text, or list, delete and retry the tasks of one",
        ".ctl.queues:run_queues",
        Flag("metrics", BOOL, "print the metrics of /metrics/queues instead"),
        Flag("list", BOOL, "list the tasks or jobs of the queue with this name"),
        Flag("arguments", BOOL, "with --list, also show the beginning of their arguments"),
        Flag("limit", INT, "with --list, the size of a page; at most 1000", default=50),
        Flag("start", STRING, "with --list, where the page starts; the previous page shows this"),
        Flag("delete", STRING, "ID of a task or job to delete from the queue with this name"),
        Flag("retry", STRING, "ID of a task or job that was set aside, to put back in its queue"),
        Flag("prefix", STRING, "prefix of the queue's keys, if several queues have its name"),
    ),
    Command(
        "member",
        "Manage the members of the cluster",
        commands=(
            Command(
                "add <name>",
                "Add a member before you start it",
                ".ctl.member_commands:run_member_add",
                Flag("learner", BOOL, "add it as a learner, which cannot vote yet"),
                _PEER_URLS_FLAG,
            ),
            Command(
                "list",
                "List the members",
                ".ctl.member_commands:run_member_list",
                _CONSISTENCY_FLAG,
            ),
            Command(
                "promote <member id>",
                "Promote a learner to a voting member",
                ".ctl.member_commands:run_member_promote",
            ),
            Command(
                "remove <member id>", "Remove a member", ".ctl.member_commands:run_member_remove"
            ),
            Command(
                "replace <name> [replacement name]",
                "Replace a member, whether or not it is running",
                ".ctl.member_token_replace:run_member_replace",
            ),
            Command(
                "token",
                "Print a token that lets one machine join with `kvorum up --join`",
                ".ctl.member_token_replace:run_member_token",
            ),
            Command(
                "update <member id>",
                "Change the peer URLs of a member",
                ".ctl.member_commands:run_member_update",
                _PEER_URLS_FLAG,
            ),
        ),
    ),
    Command(
        "move-leader <member id>",
        "Transfer leadership to another member",
        ".ctl.alarm_downgrade_leader_commands:run_move_leader",
    ),
    Command(
        "recover",
        "Create a new cluster from the member on this machine, after the majority was lost",
        ".ctl.recover:run_recover",
        Flag("yes", BOOL, "confirm that the missing members are stopped for good, without asking"),
    ),
    Command(
        "snapshot",
        "Save snapshots",
        commands=(
            Command(
                "save <file>",
                "Save a member's database to a file",
                ".ctl.snapshot_save:run_snapshot_save",
            ),
        ),
    ),
    Command(
        "top",
        "Show live statistics: members, requests, latencies, alarms and the busiest keys",
        ".ctl.top:run_top",
        Flag("interval", DURATION, "interval between updates", default=1.0),
        Flag("once", BOOL, "print the statistics once, then exit"),
    ),
    Command(
        "ui",
        "Open the dashboard in a browser, logged in and without a certificate warning",
        ".ctl.ui:run_ui",
        Flag("no-browser", BOOL, "only print the link"),
    ),
)

_CONCURRENCY_COMMANDS: Final = (
    Command(
        "elect <name> [proposal]",
        "Take part in an election, or watch who leads",
        ".ctl.lock_elect:run_elect",
        Flag("listen", BOOL, "watch who leads, without taking part", short="l"),
    ),
    Command(
        "lock <name> [-- command args...]",
        "Hold a lock until you press Ctrl-C, or while a command runs",
        ".ctl.lock_elect:run_lock",
        Flag("ttl", INT, "seconds until the lock is released if this program dies", default=10),
    ),
)

_PERMISSION_RANGE_FLAGS: Final = (_FROM_KEY_FLAG, _PREFIX_FLAG)
_PASSWORD_PROMPT_FLAG: Final = Flag(
    "interactive", BOOL, "ask for the password interactively", default=True
)
_USER_COMMANDS: Final = (
    Command(
        "auth",
        "Manage authentication",
        commands=(
            Command(
                "disable",
                "Disable authentication, so that all clients have full access",
                ".ctl.auth_user_commands:run_auth_disable",
            ),
            Command(
                "enable",
                "Enable authentication, so that clients need a user with permissions",
                ".ctl.auth_user_commands:run_auth_enable",
            ),
            Command(
                "status",
                "Show whether authentication is enabled",
                ".ctl.auth_user_commands:run_auth_status",
            ),
        ),
    ),
    Command(
        "role",
        "Manage roles and their permissions",
        commands=(
            Command("add <role>", "Create a role", ".ctl.role_commands:run_role_add"),
            Command("delete <role>", "Delete a role", ".ctl.role_commands:run_role_delete"),
            Command(
                "get <role>", "Show the permissions of a role", ".ctl.role_commands:run_role_get"
            ),
            Command(
                "grant-permission <role> read|write|readwrite <key> [range_end]",
                "Allow a role to read or write keys",
                ".ctl.role_commands:run_role_grant_permission",
                *_PERMISSION_RANGE_FLAGS,
            ),
            Command("list", "List all roles", ".ctl.role_commands:run_role_list"),
            Command(
                "revoke-permission <role> <key> [range_end]",
                "Revoke a permission from a role",
                ".ctl.role_commands:run_role_revoke_permission",
                *_PERMISSION_RANGE_FLAGS,
            ),
        ),
    ),
    Command(
        "user",
        "Manage users",
        commands=(
            Command(
                "add <name, or name:password>",
                "Create a user",
                ".ctl.auth_user_commands:run_user_add",
                _PASSWORD_PROMPT_FLAG,
                Flag("new-user-password", STRING, "password of the new user"),
                Flag(
                    "no-password",
                    BOOL,
                    "create a user that has no password and authenticates with a certificate",
                ),
            ),
            Command("delete <name>", "Delete a user", ".ctl.auth_user_commands:run_user_delete"),
            Command(
                "get <name>",
                "Show the roles of a user",
                ".ctl.auth_user_commands:run_user_get",
                Flag("detail", BOOL, "also show the permissions of the roles"),
            ),
            Command(
                "grant-role <name> <role>",
                "Grant a role to a user",
                ".ctl.auth_user_commands:run_user_grant_role",
            ),
            Command("list", "List all users", ".ctl.auth_user_commands:run_user_list"),
            Command(
                "passwd <name>",
                "Change a user's password",
                ".ctl.auth_user_commands:run_user_passwd",
                _PASSWORD_PROMPT_FLAG,
            ),
            Command(
                "revoke-role <name> <role>",
                "Revoke a role from a user",
                ".ctl.auth_user_commands:run_user_revoke_role",
            ),
        ),
    ),
)


def _make_load_test_flags(prefix: str) -> tuple[Flag, ...]:
    return (
        Flag("auto-compact", BOOL, "compact the history after the test"),
        Flag("auto-defrag", BOOL, "defragment the members after the test"),
        Flag(
            "load",
            STRING,
            "size of the test: s, m, l or xl",
            default="s",
            choices=("s", "m", "l", "xl"),
        ),
        Flag("prefix", STRING, "prefix of the keys that the test writes", default=prefix),
    )


_OTHER_COMMANDS: Final = (
    Command(
        "check",
        "Measure the performance of a cluster",
        commands=(
            Command(
                "datascale",
                "Measure how much memory keys take",
                ".ctl.perf_check:run_check_datascale",
                *_make_load_test_flags("/etcdctl-check-datascale/"),
            ),
            Command(
                "perf",
                "Measure for one minute whether writes are fast enough",
                ".ctl.perf_check:run_check_perf",
                *_make_load_test_flags("/etcdctl-check-perf/"),
            ),
        ),
    ),
    COMPLETION_COMMAND,
    HELP_COMMAND,
    Command(
        "make-mirror <destination endpoint>",
        "Copy keys to another cluster and keep the copy up to date",
        ".ctl.make_mirror:run_make_mirror",
        Flag("dest-cacert", STRING, "like --cacert, for the destination cluster"),
        Flag("dest-cert", STRING, "like --cert, for the destination cluster"),
        Flag(
            "dest-insecure-transport",
            BOOL,
            "connect to the destination cluster without TLS",
            default=True,
        ),
        Flag("dest-key", STRING, "like --key, for the destination cluster"),
        Flag("dest-password", STRING, "like --password, for the destination cluster"),
        Flag("dest-prefix", STRING, "prefix in the destination cluster that replaces --prefix"),
        Flag("dest-user", STRING, "like --user, for the destination cluster"),
        Flag("max-txn-ops", UINT, "maximum number of writes per transaction", default=128),
        Flag("no-dest-prefix", BOOL, "remove --prefix from the keys in the destination cluster"),
        Flag("prefix", STRING, "only copy keys that start with this prefix"),
        Flag("rev", INT, "only copy changes from this revision on"),
    ),
    Command(
        "options",
        "Show the flags that all commands have",
        ".ctl.global_flags:print_global_flags_help",
    ),
    VERSION_COMMAND,
)

ROOT_COMMAND: Final = Command(
    "kvorumctl",
    "A command line client for Kvorum and etcd.",
    "",
    VERSION_FLAG,
    shared_flags=GLOBAL_FLAGS,
    commands=(
        *set_help_section("Keys and values", *_KEY_COMMANDS),
        *set_help_section("The cluster", *_CLUSTER_COMMANDS),
        *set_help_section("Locks and elections", *_CONCURRENCY_COMMANDS),
        *set_help_section("Users and roles", *_USER_COMMANDS),
        *_OTHER_COMMANDS,
    ),
)
