"""``recover``, which rebuilds a cluster of ``kvorum up`` or ``embed.join`` from one survivor.

The new cluster's revision is raised, its history is compacted, and the old files stay in the data
directory. With backups, it serves once its first backup is stored. An old member stops as soon as
it reaches the new cluster.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Iterator, Mapping
from typing import Final

from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum._cli.ctl.printer import write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_INTERRUPTED, CommandError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.autocluster.bootstrap_protocol import (
    RECOVERY_ID_BYTES,
    count_recoveries,
    make_successor_token,
)
from kvorum._hosting.autocluster.inspection import JoinInspection
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_member_config
from kvorum._hosting.provisioning.member_dir import MemberDir, find_local_member_dir
from kvorum._hosting.provisioning.recovery import recover
from kvorum._hosting.provisioning.recovery_files import RecoveryFiles
from kvorum._hosting.provisioning.survey import Survey, survey_cluster
from kvorum._hosting.provisioning.wait_reasons import Presence
from kvorum._member.config import ServerConfig
from kvorum._member.ipc.author_log import read_author_log
from kvorum._operations.backup.lineage import REVISION_BUMP
from kvorum._operations.backup.object_names import format_time

_NEXT_STEPS_FOR_JOIN: Final = (
    "Start the application here if it is not running. Instances with empty directories then join by"
    " themselves."
)
_NEXT_STEPS_FOR_UP: Final = (
    "Start this member if it is not running. Then, for each other machine, run `kvorumctl member"
    " token` here, and `kvorum up --join TOKEN` there, with an empty directory."
)


def run_recover(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "recover command accepts no arguments")
    member_dir = find_local_member_dir(os.environ)
    if OTHER_MEMBERS_KEY not in invocation.explicit_flags or not member_dir.has_member:
        raise CommandError(
            "recover works on the files of a surviving member of `kvorum up` or embed.join. Run it"
            f" on that machine, without endpoints, with the member's directory in {DIR_ENV_VAR}",
            EXIT_BAD_ARGS,
        )
    try:
        _recover(member_dir, is_confirmed=invocation["yes"])
    except SetupError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"{error.filename or member_dir.path}: {error.strerror}") from None
    return 0


def _recover(member_dir: MemberDir, *, is_confirmed: bool) -> None:
    member_dir.check_format()
    files, config = RecoveryFiles(member_dir), load_member_config(member_dir.config_file)
    join = JoinInspection.open(member_dir)
    next_steps = _NEXT_STEPS_FOR_JOIN if join else _NEXT_STEPS_FOR_UP
    files.finish()
    survey, presences = _inspect(config, join)
    if is_recovered(survey, files, join):
        _print(f"This member has already been recovered. {next_steps}")
        return
    for line in _describe_members(survey, presences):
        _print(line)
    check_recovery_needed(survey, presences, member_dir)
    token, bump = choose_successor(join, secrets.token_hex(RECOVERY_ID_BYTES))
    _print(f"\n{_describe_loss(config)}")
    if not is_confirmed:
        _confirm(survey, presences)
        # Members may have returned meanwhile.
        check_recovery_needed(*_inspect(config, join), member_dir)
    with show_progress("Recovering"):
        kept = recover(member_dir, config, survey.log.cluster, token, bump)
    if config.backup_to:
        next_steps += " The cluster serves once it has stored its first backup."
    _print(f"Recovered. The old files are in {kept}. {next_steps}")


def _inspect(
    config: ServerConfig, join: JoinInspection | None
) -> tuple[Survey, dict[int, Presence]]:
    with show_progress("Inspecting the members"):
        survey = survey_cluster(config, join.find_members) if join else survey_cluster(config)
    return survey, find_presences(survey, join)


def find_presences(survey: Survey, join: JoinInspection | None) -> dict[int, Presence]:
    """Return the presences by ID, and add the logs that nodes have given up to the survey. This
    member is left out if it can run."""
    presences: dict[int, Presence] = {}
    for other in survey.others:
        presence = survey.get_presence(other)
        if join and presence is Presence.DOWN:
            presence = join.get_presence(other.member)
            last_entry = join.get_last_entry(other.member, survey.log.cluster)
            survey.members[survey.members.index(other)] = other._replace(last_entry=last_entry)
        presences[other.member.id] = presence
    if join and join.is_outdated:
        presences[survey.log.member] = Presence.OUTDATED
    return presences


def is_recovered(survey: Survey, files: RecoveryFiles, join: JoinInspection | None) -> bool:
    is_alone = all(other.member.is_learner for other in survey.others)
    return bool(files.read_token()) and is_alone and not (join and join.is_outdated)


def choose_successor(join: JoinInspection | None, recovery_id: str) -> tuple[str, int]:
    """Return the new cluster's token, and the bump for a revision that is ahead of the clock."""
    latest = join.find_latest_token() if join else ""
    # The revision must also exceed those of the clusters that earlier recoveries have created.
    bump = REVISION_BUMP * (1 + (count_recoveries(latest, join.cluster) if join else 0))
    return make_successor_token(latest, recovery_id), bump


def check_recovery_needed(
    survey: Survey, presences: Mapping[int, Presence], member_dir: MemberDir
) -> None:
    """Raise SetupError if the cluster can continue without a recovery, or another member would be a
    better source."""
    for other in survey.others:
        if presences[other.member.id] is Presence.OTHER_CLUSTER:
            raise SetupError(
                f"a different cluster is running at the address of {other.name}, so this one may"
                " have been recovered already. If not, stop that member. Nothing was changed"
            )
    voters = [one.member.id for one in survey.members if not one.member.is_learner]
    available = sum(presences.get(id, Presence.RUNNING) is Presence.RUNNING for id in voters)
    # A member with a more recent log may know of other voters.
    is_behind = any((one.last_entry or ()) > survey.log.last_entry for one in survey.others)
    if (available > len(voters) // 2 and not is_behind) or any(
        one.has_quorum for one in survey.members
    ):
        raise SetupError(
            "a majority of the members has its data, so the cluster needs no recovery. If it does"
            " not serve, start this member, and run `kvorumctl doctor`. Nothing was changed"
        )
    for other in survey.others:
        # A member without a name has never started, so another one is running at its address.
        is_running = other.member.name and presences[other.member.id] is Presence.RUNNING
        if is_running and other.last_entry is None:
            raise SetupError(
                f"{other.name} is running, but does not say how recent its data is. Try again in a"
                " moment, or stop it to give up its data. Nothing was changed"
            )
        # The log with the later last entry has all that the other one has committed (Raft paper,
        # section 5.4.1).
        if other.last_entry and other.last_entry > survey.log.last_entry:
            raise SetupError(
                f"{other.name} has more recent data, so run this command there. Nothing was changed"
            )
    if not survey.log.last_entry[1]:
        raise SetupError(
            "this member was still joining, and has not received any data. Stop it, and move"
            f" {member_dir.path} away. Nothing was changed"
        )


def _describe_members(survey: Survey, presences: Mapping[int, Presence]) -> Iterator[str]:
    for one in sorted(survey.members, key=lambda one: one.name):
        if one.member.id == survey.log.member:
            yield f"{one.name} is this member{_describe_log(survey.log.last_entry)}."
        else:
            yield f"{presences[one.member.id].describe([one.name])}{_describe_log(one.last_entry)}."


def _describe_log(last_entry: tuple[int, int] | None) -> str:
    return f". Its log ends at entry {last_entry[1]} of term {last_entry[0]}" if last_entry else ""


def _describe_loss(config: ServerConfig) -> str:
    records = [record for record in read_author_log(config.member_dir) if record.writes][-1:]
    last_write = "".join(
        f" It has at least revision {record.revision}, which it received at"
        f" {format_time(record.time)} UTC."
        for record in records
    )
    backups = " If the backups are newer than that, restore them instead." if records else ""
    return (
        f"This creates a new cluster from this member's data.{last_write}"
        f"{backups if config.backup_to else ''} Writes that it has not received are lost, even if"
        " they were acknowledged, and so are locks that were taken with them. The revision is"
        " raised so that no token of a lock is used twice, and all history is compacted."
    )


def _confirm(survey: Survey, presences: Mapping[int, Presence]) -> None:
    unseen = [
        other
        for other in survey.others
        if presences[other.member.id] in (Presence.DOWN, Presence.OTHER_SECRET)
    ]
    if unseen:
        _print(
            f"This command cannot tell whether {' and '.join(other.name for other in unseen)} may"
            " still be serving elsewhere. If so, you would get two clusters with different data."
        )
    sys.stdout.flush()
    if not sys.stdin.isatty():
        raise CommandError(
            "nothing was changed: to confirm that the missing members are stopped for good, add"
            " --yes",
            EXIT_INTERRUPTED,
        )
    sys.stderr.write("Are the missing members stopped for good? Type yes to recover: ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() != "yes":
        raise CommandError("nothing was changed", EXIT_INTERRUPTED)


def _print(text: str) -> None:
    write_stdout("".join(f"{escape_for_terminal(line)}\n" for line in text.split("\n")))
