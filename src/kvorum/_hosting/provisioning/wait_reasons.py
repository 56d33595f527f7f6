"""Says why a cluster has no majority, and keeps that reason where ``kvorumctl doctor`` finds it.

A member that waits for a majority does not serve clients yet, so ``doctor`` cannot ask it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Final

from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._common.shell_commands import format_command
from kvorum._hosting.provisioning.member_dir import MemberDir

MAX_REASON_AGE_SECONDS: Final = 30.0
"""A process saves its reason every few seconds, so an older one is from a process that is gone."""


class Presence(Enum):
    """What is known about a member, as a predicate for one of them and for several."""

    RUNNING = "is running with its data", "are running with their data"
    DOWN = "is not responding", "are not responding"
    EMPTY = "has an empty data directory", "have empty data directories"
    OUTDATED = "only has the data of a former member", "only have the data of former members"
    LEFTOVERS = "only has damaged or discarded data", "only have damaged or discarded data"
    REFUSING = "has data, but cannot start its member", "have data, but cannot start their members"
    OTHER_SECRET = "has a different secret", "have a different secret"
    OTHER_CLUSTER = "belongs to a different cluster", "belong to a different cluster"

    def describe(self, names: Sequence[str]) -> str:
        return f"{_join_names(names)} {self.value[len(names) > 1]}"


def explain_missing_majority(
    members: Mapping[str, Presence],
    local: str,
    member_dir: MemberDir,
    others: Mapping[str, Presence] = {},
) -> str:
    """Return the reason and the next step. ``members`` are the voters by name, and ``others`` are
    further instances. ``local`` is the name of the one in ``member_dir``."""
    everyone = {**others, **members}
    groups = {
        kind: sorted(name for name in everyone if everyone[name] is kind) for kind in Presence
    }
    running = groups.pop(Presence.RUNNING)
    survivors = [name for name in running if name in members]
    if len(survivors) > len(members) // 2:
        return (
            f"{Presence.RUNNING.describe(survivors)}, but there is no leader yet. If this lasts,"
            " check that the members can reach each other's peer ports"
        )
    facts = ", and ".join(kind.describe(names) for kind, names in groups.items() if names)
    steps = []
    if groups[Presence.DOWN]:
        steps.append(f"Start {_join_names(groups[Presence.DOWN])}, or check the network")
    if groups[Presence.OTHER_SECRET]:
        steps.append("Give all instances the same secret")
    if groups[Presence.REFUSING]:
        steps.append(
            f"To see why, run `kvorumctl doctor` on {_join_names(groups[Presence.REFUSING])}"
        )
    if groups[Presence.EMPTY]:
        steps.append("If a volume is not mounted, mount it")
    survivors = survivors or running or groups[Presence.OUTDATED]
    if groups[Presence.OTHER_CLUSTER]:
        steps.append(
            f"If that cluster has replaced this one, move {member_dir.path} away, and restart"
        )
    elif local in survivors:
        command = f"{DIR_ENV_VAR}={format_command(member_dir.path)} kvorumctl recover"
        steps.append(f"Only if the missing data is lost for good, run `{command}`")
    elif survivors:
        steps.append(
            f"Only if the missing data is lost for good, run `kvorumctl recover` on {survivors[0]}"
        )
    elif not groups[Presence.REFUSING] or local in groups[Presence.REFUSING]:
        steps.append(
            "Only if no data can be saved, stop all instances, move their directories away, and"
            " start them again. That restores the backups in restore_from, or creates an empty"
            " cluster"
        )
    return f"the cluster has no majority, because {facts}. {'. '.join(steps)}"


def _join_names(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def save_wait_reason(member_dir: MemberDir, reason: str) -> None:
    """Save what the member waits for; empty if it no longer waits."""
    with suppress(OSError):
        if not reason:
            os.unlink(member_dir.wait_reason_file)
        elif read_text_or_empty(member_dir.wait_reason_file) == reason:
            os.utime(member_dir.wait_reason_file)
        elif os.path.exists(member_dir.access_file):  # do not create a deleted directory again
            write_private_file(member_dir.wait_reason_file, reason)


def load_wait_reason(member_dir: MemberDir) -> str:
    """Return what the member waits for; empty if it does not wait, or is not running."""
    with suppress(OSError, ValueError):
        if time.time() - os.path.getmtime(member_dir.wait_reason_file) < MAX_REASON_AGE_SECONDS:
            return read_text_or_empty(member_dir.wait_reason_file)
    return ""
