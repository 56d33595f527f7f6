"""Declares the commands and flags of ``kvorumctl``: those of etcdctl 3.7, and additional ones."""

from __future__ import annotations

from typing import Final

from kvorum._cli.ctl.cluster_command_definitions import CLUSTER_COMMANDS
from kvorum._cli.ctl.key_command_definitions import FROM_KEY_FLAG, KEY_COMMANDS, PREFIX_FLAG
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
    COMPLETION_COMMAND,
    HELP_COMMAND,
    VERSION_COMMAND,
    VERSION_FLAG,
)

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

_PERMISSION_RANGE_FLAGS: Final = (FROM_KEY_FLAG, PREFIX_FLAG)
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
        *set_help_section("Keys and values", *KEY_COMMANDS),
        *set_help_section("The cluster", *CLUSTER_COMMANDS),
        *set_help_section("Locks and elections", *_CONCURRENCY_COMMANDS),
        *set_help_section("Users and roles", *_USER_COMMANDS),
        *_OTHER_COMMANDS,
    ),
)
