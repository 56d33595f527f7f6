"""``member token`` and ``member replace``, which let another machine join or replace a member.

With etcd's flags, the replacement is a learner that the operator has added. If there are several, a
second argument names the one to promote.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from typing import Final

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.printer import write_stdout
from kvorum._cli.ctl.replace_corrupt_member import (
    fetch_corrupt_member_ids,
    re_add_member,
    remove_corrupt_member,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.shell_commands import format_command, format_replace_command
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.provisioning.errors import ModeError, SetupError
from kvorum._hosting.provisioning.join_approval import issue_join_token
from kvorum._hosting.provisioning.member_dir import find_local_member_dir
from kvorum._hosting.provisioning.member_replacement import (
    find_member,
    get_replacement_id,
    is_member_running,
    replace_member,
)
from kvorum.client import Client
from kvorum.client.internal import get_view
from kvorum.client.results import Member
from kvorum.client.settings import ClientSettings

_MANUAL_JOIN_STEPS: Final = """\
Add the new member with this command, using its own name and address:
    kvorumctl member add NAME --learner --peer-urls {scheme}://HOST:2380
Start it with an empty data directory and the variables that the command prints. Then run:
    {last}
"""
_PROMOTE_COMMAND: Final = "kvorumctl member promote ID"
_RUN_ON_MEMBER_HINT: Final = """\
If `kvorum up` created this cluster, run this command on a member's machine instead, as the user who
started the member. It then prints a single command for the new machine.
"""


def run_member_token(invocation: Invocation) -> int:
    """Print a join token. For scripts, standard output contains only the token."""
    require_args(invocation, 0, 0, "member token command accepts no arguments")
    with make_client(invocation) as client:
        try:
            token = issue_join_token(find_local_member_dir(os.environ), client)
        except ModeError as error:
            raise CommandError(str(error)) from None
        except SetupError as error:
            steps = _format_manual_join_steps(client.cluster.members()[0], _PROMOTE_COMMAND)
            raise CommandError(f"{error} Other clusters have no tokens. {steps.rstrip()}") from None
    if sys.stderr.isatty():
        sys.stderr.write(
            "To add a machine, run this on it within an hour: kvorum up --join TOKEN\n"
        )
    write_stdout(f"{token}\n")
    return 0


def make_client(invocation: Invocation) -> Client:
    """Return a client with the settings from the flags."""
    settings = Connection(invocation).session.settings
    return _make_client_for_urls(
        settings, list(map(str, settings.urls)), settings.user, settings.password
    )


def _make_client_for_urls(
    settings: ClientSettings, urls: list[str], user: str = "", password: str = ""
) -> Client:
    """Return a client for other servers or another user, with the same TLS settings."""
    tls = settings.credentials.context if settings.credentials else None
    return Client(urls, user=user, password=password, tls=tls, timeout=settings.timeout)


def _try_create_join_token(client: Client) -> str:
    """Return a join token, or an empty string if this machine cannot make one."""
    try:
        return str(issue_join_token(find_local_member_dir(os.environ), client))
    except SetupError:
        return ""


def _print_join_command(client: Client) -> bool:
    """Print how a machine replaces a removed member. Return false if the cluster has no tokens."""
    if token := _try_create_join_token(client):
        write_stdout(
            f"On the machine that replaces it, run: kvorum up --join {token}\n"
            "To use the same machine again, first stop its member, and rename the directory `data`"
            " next to its kvorum.yaml.\n"
        )
    return bool(token)


def _format_manual_join_steps(example: Member, last_command: str) -> str:
    return _MANUAL_JOIN_STEPS.format(
        scheme=example.peer_urls[0].partition(":")[0], last=last_command
    )


def run_member_replace(invocation: Invocation) -> int:
    """Replace a member. If it is running, it is removed once its replacement can vote. If it is
    down, or the cluster has a CORRUPT alarm, it is removed first. The cluster records each step, so
    an interrupted command can continue."""
    name, *replacement_names = require_args(invocation, 1, 2, "member name not provided")
    with make_client(invocation) as client:
        if get_view(client).session.settings.run_dir:
            raise CommandError("a store of embed.local has exactly one member")
        members = client.cluster.members()
        old = find_member(members, name)
        if old is None:
            raise CommandError(
                f"the cluster has no member {name}. It may have been removed already. To see all"
                " members, run `kvorumctl member list`. To let another machine join, run `kvorumctl"
                " member token`"
            )
        new = choose_replacement(client, members, old, replacement_names)
        if fetch_corrupt_member_ids(Connection(invocation)):
            if (remaining := remove_corrupt_member(invocation, members, old)) is not None:
                with make_client(remaining) as remaining_client:
                    if new is not None:
                        replace_member(remaining_client, None, new, _print_line)
                    elif not _print_join_command(remaining_client):
                        re_add_member(remaining_client, old)
            return 0
        connect = partial(_make_client_for_urls, Connection(invocation).session.settings)
        is_running = is_member_running(old, connect)
        if is_running and new is None:
            _explain_adding_replacement(client, old)
            return 0
        replace_member(client, old, new, _print_line, is_old_running=is_running)
        if new is None and not _print_join_command(client):
            write_stdout(_format_manual_join_steps(old, _PROMOTE_COMMAND))
    return 0


def choose_replacement(
    client: Client, members: list[Member], old: Member, replacement_names: list[str]
) -> Member | None:
    """Return the member that the user named, or the one that was chosen earlier, or else the only
    learner. If there are several, raise `CommandError`, because some may be meant to stay learners.
    """
    if replacement_names:
        replacement = find_member(members, replacement_names[0])
        if replacement is None or replacement.id == old.id:
            raise CommandError(
                f"cannot replace {old.name} with {replacement_names[0]}: no other member has this"
                " name",
                EXIT_BAD_ARGS,
            )
        return replacement
    chosen = get_replacement_id(client, old.id)
    for member in members:
        if member.id == chosen:
            return member
    learners = [member for member in members if member.learner and member != old]
    if len(learners) > 1:
        names = [member.name or f"{member.id:x}" for member in learners]
        raise CommandError(
            f"cannot decide which member replaces {old.name}, because {' and '.join(names)} are"
            f" learners. Choose one, such as: {format_replace_command(old.name, names[0])}"
        )
    return learners[0] if learners else None


def _explain_adding_replacement(client: Client, old: Member) -> None:
    write_stdout(
        f"{escape_for_terminal(old.name)} stays in the cluster until its replacement can vote. "
    )
    if token := _try_create_join_token(client):
        command = format_command("kvorum", "up", "--join", token, "--replace", old.name)
        write_stdout(f"On the new machine, run:\n{command}\n")
    else:
        steps = _format_manual_join_steps(old, format_replace_command(old.name))
        write_stdout(steps + _RUN_ON_MEMBER_HINT)


def _print_line(text: str) -> None:
    write_stdout(f"{escape_for_terminal(text)}\n")
