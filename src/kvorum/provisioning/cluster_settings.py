"""Reads and changes the settings of a running cluster: see `kvorum.config.cluster_settings`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from kvorum.common import errors
from kvorum.config.cluster_settings import QUOTA, QUOTA_RANGE, RETENTION, StoredSetting, list_stored
from kvorum.provisioning import default_settings
from kvorum.provisioning.member_dir import MemberDir, read_text_or_empty, write_private_file
from kvorum.provisioning.member_replacement import retry_request

if TYPE_CHECKING:
    from kvorum.client import Client


def set_setting(client: Client, name: str, value: str) -> None:
    """Change a setting; an empty value resets it. Raises client errors."""
    older = [stored for stored in list_stored(client.auth.roles()) if stored.name == name]
    _add_role(client, StoredSetting(name, older[-1].version + 1 if older else 1, value))
    for stored in older:
        retry_request(partial(client.auth.delete_role, stored.role), errors.RoleNotFound.message)


def propose_initial_settings(client: Client, values: Mapping[str, Any]) -> None:
    """Store values for the settings that no operator has changed yet. Raises client errors."""
    changed = {stored.name for stored in list_stored(client.auth.roles()) if stored.version}
    for name in sorted(values.keys() - changed):
        _add_role(client, StoredSetting(name, 0, str(values[name])))


def _add_role(client: Client, setting: StoredSetting) -> None:
    retry_request(partial(client.auth.add_role, setting.role), errors.RoleAlreadyExist.message)


def choose_initial_settings(member_dir: MemberDir) -> dict[str, Any]:
    """Return the settings for a new cluster on this machine."""
    quota = default_settings.choose_quota_bytes(shutil.disk_usage(member_dir.path).total)
    return {QUOTA: quota, RETENTION: default_settings.COMPACTION_RETENTION}


def prepare_for_new_member(member_dir: MemberDir, client: Client) -> str:
    """Return why this machine cannot hold a member; empty if it can. Raises client errors."""
    statuses = client.cluster.status()
    size, quota = min(one.size for one in statuses), max(one.quota for one in statuses)
    free = shutil.disk_usage(member_dir.path).free
    if reason := default_settings.describe_missing_space(free, size):
        return reason
    # If the members only have flags, a new one must not fall back to a lower quota than theirs.
    missing = {RETENTION: default_settings.COMPACTION_RETENTION, QUOTA: quota}
    for stored in list_stored(client.auth.roles()):
        missing.pop(stored.name, None)
    if quota not in QUOTA_RANGE:
        missing.pop(QUOTA, None)
    if missing:
        propose_initial_settings(client, missing)
    return ""


# Earlier releases wrote these settings into each member's configuration file.


def has_old_config_file(member_dir: MemberDir) -> bool:
    text = read_text_or_empty(member_dir.config_file)
    is_generated = text.startswith((default_settings.UP_HEADER, default_settings.JOIN_HEADER))
    return is_generated and default_settings.SETTINGS_HINT not in text


def find_generated_flags(member_dir: MemberDir) -> dict[str, Any]:
    """Return the settings of the cluster that an earlier release has written into the member's
    file. A value that it would not have chosen is the operator's."""
    if not has_old_config_file(member_dir):
        return {}
    text, chosen = read_text_or_empty(member_dir.config_file), choose_initial_settings(member_dir)
    quota = re.search(rf"(?m)^{QUOTA}: (\d+)$", text)
    if quota and text.startswith(default_settings.JOIN_HEADER):  # nobody edits this file
        chosen[QUOTA] = int(quota[1])
    lines = text.splitlines()
    return {name: value for name, value in chosen.items() if f"{name}: {value}" in lines}


def move_generated_flags(member_dir: MemberDir, client: Client) -> None:
    """Store `find_generated_flags` in the cluster, and only then remove them from the file. Raises
    client errors and OSError."""
    flags = find_generated_flags(member_dir)
    propose_initial_settings(client, flags)
    generated = {f"{name}: {value}\n" for name, value in flags.items()}
    lines = read_text_or_empty(member_dir.config_file).splitlines(keepends=True)
    text = "".join(line for line in lines if line not in generated)
    write_private_file(
        member_dir.config_file, f"{text.rstrip()}\n\n{default_settings.SETTINGS_HINT}"
    )
