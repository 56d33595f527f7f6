"""Converts version 1 of a directory of ``embed.join``. The member keeps its ID and its log."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvorum._common.directory_format import EARLIER_STATE_FILE, record_directory_format
from kvorum._common.fsync import fsync_directory
from kvorum._common.private_files import read_text_or_empty
from kvorum._common.shell_commands import format_command
from kvorum._common.stored_formats import JOIN_DIRECTORY
from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    PersistentNodeState,
    get_directory_id,
)
from kvorum._hosting.autocluster.identity import KnownCluster
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.upgrade.data_directory import Step
from kvorum._hosting.upgrade.earlier_state import read_earlier_state
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._member.config.cluster_settings import QUOTA, RETENTION

_MEMBERS_FILE: Final = "members.txt"
"""The addresses of the members, before ``cluster.json`` existed."""
_SOCKET_FILE: Final = "join.sock"


def plan_join_directory(path: Path, report: Callable[[str], None]) -> list[Step]:
    """Return the steps that convert the files outside of ``data``. Raises UpgradeError and OSError,
    as do the steps."""
    state = read_earlier_state(path / EARLIER_STATE_FILE)
    if state.proposal and state.proposal.backup:
        raise UpgradeError(
            f"{path} is in the middle of a restore: finish it with the release that began it, or"
            " delete the directories of all instances and restore the backups again"
        )
    return [partial(_convert, NodeDirectory(str(path)), state, report)]


def _convert(
    directory: NodeDirectory, state: PersistentNodeState, report: Callable[[str], None]
) -> None:
    path = Path(directory.path)
    if not _has_joined_again(directory, state):
        addresses = read_text_or_empty(str(path / _MEMBERS_FILE)).split()
        if addresses and not directory.load_cluster().members:
            directory.save_cluster(KnownCluster(0, tuple(map(KnownMember, addresses))))
        directory.save_state(state)
        if directory.load_state() != state:
            raise UpgradeError(f"the converted state in {path} is wrong: check the disk")
    _report_former_settings(directory, report)
    record_directory_format(directory.path, JOIN_DIRECTORY)
    # Members refuse the directory until the last of these is gone.
    for name in (_MEMBERS_FILE, _SOCKET_FILE, EARLIER_STATE_FILE):
        (path / name).unlink(missing_ok=True)
    fsync_directory(path)


def _has_joined_again(directory: NodeDirectory, state: PersistentNodeState) -> bool:
    """Whether a release that ignores the earlier state has created its own, with a new ID."""
    with suppress(SetupError):
        if current := directory.load_state():
            return get_directory_id(current.name) != get_directory_id(state.name)
    return False


def _report_former_settings(directory: NodeDirectory, report: Callable[[str], None]) -> None:
    """These settings now belong to the cluster, which only a running member can change."""
    for line in read_text_or_empty(directory.config_file).splitlines():
        name, _, value = line.partition(": ")
        if name in (QUOTA, RETENTION):
            command = format_command("kvorumctl", "config", "set", name, value.strip("'"))
            report(f"To keep this member's {name}, run this once the cluster is up: {command}")
