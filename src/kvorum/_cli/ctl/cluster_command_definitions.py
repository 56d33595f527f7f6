"""Declares the commands of ``kvorumctl`` for the members, their maintenance and backups."""

from __future__ import annotations

from typing import Final

from kvorum._cli.ctl.key_command_definitions import CONSISTENCY_FLAG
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
    KEY_FLAGS,
)

_CLUSTER_FLAG: Final = Flag(
    "cluster", BOOL, "use all members of the cluster instead of --endpoints"
)
_PEER_URLS_FLAG: Final = Flag(
    "peer-urls", STRING, "URLs at which other members can reach it, separated by commas"
)
CLUSTER_COMMANDS: Final = (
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
                CONSISTENCY_FLAG,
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
