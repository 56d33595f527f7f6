"""The subcommands of ``config``, for the settings that belong to the cluster.

``reset`` takes the quota from the smallest disk. The values are stored as roles whose names start
with ``kvorum-config:``, so backups and snapshots include them, and etcd members keep but ignore
them. ``doctor`` reports if flags give the members different quotas.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.insight_client import MEMBERS, query_any_member
from kvorum._cli.ctl.member_token_replace import make_client
from kvorum._cli.ctl.printer import check_output_format, print_json, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.provisioning.cluster_settings import set_setting
from kvorum._member.config import cluster_settings
from kvorum._member.config.cluster_settings import DEFAULTS, INITIAL_RETENTION, QUOTA, RETENTION
from kvorum._member.config.disk_budget import choose_quota_bytes
from kvorum._operations.sidecar.insight.rules.formatting import format_size
from kvorum._wire.pb import insightpb as pb
from kvorum.client.internal import get_view

_ETCD_TEXT = "etcd members ignore the cluster's settings. Use flags until all members run Kvorum"


def run_config_get(invocation: Invocation) -> int:
    """Print all settings, or only the value of one."""
    names = require_args(invocation, 0, 1, "config get command accepts at most one name")
    output_format = check_output_format(invocation, frozenset({"json", "simple"}))
    with _reject_bad_arguments():
        for name in names:
            cluster_settings.check_name(name)
    with make_client(invocation) as client:
        stored = cluster_settings.get_values(client.auth.roles())
        defaults = DEFAULTS
        # Other managed clusters store their initial values.
        if get_view(client).session.settings.run_dir:
            quota = client.cluster.status()[0].quota
            defaults = DEFAULTS | {QUOTA: str(quota), RETENTION: INITIAL_RETENTION}
    values = {name: stored.get(name, defaults[name]) for name in names or cluster_settings.NAMES}
    if output_format == "json":
        print_json(values)
    elif names:
        write_stdout(f"{values[names[0]]}\n")
    else:
        for name, value in values.items():
            size = f" ({format_size(int(value))})" if name == QUOTA and value.isdecimal() else ""
            write_stdout(f"{name:<27}{value}{size}{'' if name in stored else ', the default'}\n")
    return 0


def run_config_set(invocation: Invocation) -> int:
    name, value = require_args(invocation, 2, 2, "config set command requires a name and a value")
    with _reject_bad_arguments():
        cluster_settings.check_value(name, value)
    return _change(invocation, name, value)


def run_config_reset(invocation: Invocation) -> int:
    [name] = require_args(invocation, 1, 1, "config reset command requires a name")
    with _reject_bad_arguments():
        cluster_settings.check_name(name)
    return _change(invocation, name, "")


@contextmanager
def _reject_bad_arguments() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise CommandError(str(error), EXIT_BAD_ARGS) from None


def _change(invocation: Invocation, name: str, value: str) -> int:
    """Change a setting. An empty value resets it."""
    check_output_format(invocation, frozenset({"simple"}))
    members = query_any_member(invocation, MEMBERS, pb.MembersRequest(), _ETCD_TEXT).members
    if value and any(member.release == "etcd" for member in members):
        raise CommandError(_ETCD_TEXT)
    stored = value or _choose_initial_value(name, members)
    effective = stored or DEFAULTS[name]
    following = [member for member in members if name not in member.overrides]
    notes = [
        f"{member.name} keeps its own value until it is restarted without --{name}."
        for member in members
        if name in member.overrides
    ]
    if name == QUOTA:
        notes += _check_quota(cluster_settings.parse_quota(effective), following)
    if name == RETENTION and not cluster_settings.parse_retention(effective):
        notes.append("All history is kept, so the database grows until you compact it.")
    with make_client(invocation) as client:
        set_setting(client, name, stored)
    for line in (f"{name} is now {effective}{'' if value else ', the default'}.", *notes):
        write_stdout(f"{escape_for_terminal(line)}\n")
    return 0


def _choose_initial_value(name: str, members: Sequence[pb.MemberReport]) -> str:
    """Return the value that a new cluster like this one stores; empty if it has etcd's default."""
    if not any(member.managed for member in members):
        return ""
    if name == QUOTA:
        disk_sizes = [member.disk_size for member in members if member.disk_size]
        if not disk_sizes:
            raise CommandError("no member has measured its disk yet. Try again in a moment")
        return str(choose_quota_bytes(min(disk_sizes)))
    return INITIAL_RETENTION if name == RETENTION else ""


def _check_quota(quota: int, members: Sequence[pb.MemberReport]) -> list[str]:
    """Return what the operator should know. Raises CommandError if the quota would stop writes."""
    notes = []
    for member in members:
        if member.silence and any(quota < other.quota for other in members):
            raise CommandError(
                f"{member.name} is not responding, and its database may be too large for a lower"
                " quota. Start or remove it first. Nothing was changed"
            )
        if member.db_size >= quota:
            raise CommandError(
                f"a quota of {format_size(quota)} would refuse all writes, because the database of"
                f" {member.name} already has {format_size(member.db_size)}. Nothing was changed"
            )
        if member.disk_size and member.db_size + member.disk_free < quota:
            notes.append(f"The disk of {member.name} would be full before the quota is reached.")
    if any("NOSPACE" in member.alarms for member in members):
        if all(member.HasField("autopilot") and not member.autopilot.paused for member in members):
            notes.append("If that leaves enough space, the autopilot clears the NOSPACE alarm.")
        else:
            notes.append("To accept writes again, run: kvorumctl alarm disarm")
    return notes
