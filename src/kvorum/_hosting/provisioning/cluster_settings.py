"""Reads and changes the settings of a running cluster: see
`kvorum._member.config.cluster_settings`."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kvorum._common import errors
from kvorum._hosting.provisioning import default_settings
from kvorum._hosting.provisioning.default_quota import choose_quota
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import retry_request
from kvorum._member.config.cluster_settings import (
    INITIAL_RETENTION,
    QUOTA,
    QUOTA_RANGE,
    RETENTION,
    StoredSetting,
    list_stored,
)
from kvorum.client.errors import Error

if TYPE_CHECKING:
    from kvorum.client import Client


def set_setting(client: Client, name: str, value: str) -> None:
    """Change a setting; an empty value resets it. Raises client errors."""
    older = [stored for stored in list_stored(client.auth.roles()) if stored.name == name]
    _add_role(client, StoredSetting(name, older[-1].version + 1 if older else 1, value))
    # The change has taken effect, so do not report a failure. The next one deletes what is left.
    with suppress(Error):
        for stored in older:
            delete = partial(client.auth.delete_role, stored.role)
            retry_request(delete, errors.RoleNotFound.message)


def propose_initial_settings(client: Client, values: Mapping[str, Any]) -> None:
    """Store values for the settings that no operator has changed yet. Raises client errors."""
    changed = {stored.name for stored in list_stored(client.auth.roles()) if stored.version}
    for name in sorted(values.keys() - changed):
        _add_role(client, StoredSetting(name, 0, str(values[name])))


def _add_role(client: Client, setting: StoredSetting) -> None:
    retry_request(partial(client.auth.add_role, setting.role), errors.RoleAlreadyExist.message)


def choose_initial_settings(member_dir: MemberDir) -> dict[str, Any]:
    """Return the settings for a new cluster on this machine."""
    return {QUOTA: choose_quota(member_dir.path, member_dir.data_dir), RETENTION: INITIAL_RETENTION}


def prepare_for_new_member(member_dir: MemberDir, client: Client) -> str:
    """Return why this machine cannot hold a member; empty if it can. Raises client errors."""
    statuses = client.cluster.status()
    size, quota = min(one.size for one in statuses), max(one.quota for one in statuses)
    free = shutil.disk_usage(member_dir.path).free
    if reason := default_settings.describe_missing_space(free, size):
        return reason
    # If the members only have flags, a new one must not fall back to a lower quota than theirs.
    missing = {RETENTION: INITIAL_RETENTION, QUOTA: quota}
    for stored in list_stored(client.auth.roles()):
        missing.pop(stored.name, None)
    if quota not in QUOTA_RANGE:
        missing.pop(QUOTA, None)
    if missing:
        propose_initial_settings(client, missing)
    return ""
