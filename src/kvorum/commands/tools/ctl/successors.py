"""``member token`` and ``member replace``, which let another machine join or replace a member."""

from __future__ import annotations

import os
import sys
from functools import partial
from typing import Final

from kvorum.client import Client
from kvorum.client.data import Member
from kvorum.client.settings import Settings
from kvorum.commands.tools.ctl.connection import Connection, check_words
from kvorum.commands.tools.ctl.corrupt import add_again, corrupt_alarms, remove_corrupt
from kvorum.commands.tools.ctl.show import write
from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure
from kvorum.commands.tools.options import Invocation
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import home_here
from kvorum.commands.up.invitations import invite
from kvorum.commands.up.replacing import (
    find,
    intend,
    promote,
    remove,
    remove_replaced,
    runs,
    successor_of,
)

_BY_HAND: Final = """\
Add the new member with this command, using its own name and address:
    kvorumctl member add NAME --learner --peer-urls {scheme}://HOST:2380
Start it with an empty data directory and the variables that the command prints. Then run:
    kvorumctl {last}
"""
_ELSEWHERE: Final = """\
If `kvorum up` created this cluster, run this command on a member's machine instead, as the user who
started the member. It then prints a single command for the new machine.
"""


def token(call: Invocation) -> int:
    """Print a join token. For scripts, standard output contains only the token."""
    check_words(call, 0, 0, "member token command accepts no arguments")
    with _client(call) as client:
        try:
            made = invite(home_here(os.environ), client)
        except Trouble as trouble:
            steps = _by_hand(client.cluster.members()[0], "member promote ID")
            raise Failure(f"{trouble} Other clusters have no tokens. {steps.rstrip()}") from None
    if sys.stderr.isatty():
        sys.stderr.write(
            "To add a machine, run this on it within an hour: kvorum up --join TOKEN\n"
        )
    write(f"{made}\n")
    return 0


def _client(call: Invocation) -> Client:
    """Return a client with the settings from the flags."""
    settings = Connection(call).session.settings
    return _connect(settings, list(map(str, settings.urls)), settings.user, settings.password)


def _connect(settings: Settings, urls: list[str], user: str = "", password: str = "") -> Client:
    """Return a client for other servers or another user, with the same TLS settings."""
    tls = settings.credentials.context if settings.credentials else None
    return Client(urls, user=user, password=password, tls=tls, timeout=settings.timeout)


def _token(client: Client) -> str:
    """Return a join token, or an empty string if this machine cannot make one."""
    try:
        return str(invite(home_here(os.environ), client))
    except Trouble:
        return ""


def _by_hand(like: Member, last: str) -> str:
    return _BY_HAND.format(scheme=like.peer_urls[0].partition(":")[0], last=last)


def replace(call: Invocation) -> int:
    """Replace a member. If it is running, it is removed once its successor can vote. If it is down,
    or the cluster has a CORRUPT alarm, it is removed first. The cluster records each step, so an
    interrupted command can continue."""
    name, *successor = check_words(call, 1, 2, "member name not provided")
    with _client(call) as client:
        members = client.cluster.members()
        old = find(members, name)
        if old is None:
            raise Failure(
                f"the cluster has no member {name}. It may have been removed already. To see all"
                " members, run `kvorumctl member list`. To let another machine join, run `kvorumctl"
                " member token`"
            )
        new = choose_successor(client, members, old, successor)
        if corrupt_alarms(Connection(call)):
            if (rest := remove_corrupt(call, members, old)) is not None:
                with _client(rest) as others:
                    if new is None:
                        add_again(rest, others, old)
                    else:
                        _promote(others, new)
            return 0
        if runs(old, partial(_connect, Connection(call).session.settings)):
            return _replace_running(client, old, new)
        remove(client, old.id)
        write(f"Removed {name} from the cluster. It was not running.\n")
        if new is not None:
            _promote(client, new)
        elif made := _token(client):
            write(f"On the machine that replaces it, run: kvorum up --join {made}\n")
        else:
            write(_by_hand(old, "member promote ID"))
    return 0


def choose_successor(
    client: Client, members: list[Member], old: Member, named: list[str]
) -> Member | None:
    """Return the member that the user named, or the one that was chosen earlier, or else the only
    learner. If there are several, raise Failure, because some may be meant to stay learners."""
    if named:
        found = find(members, named[0])
        if found is None or found.id == old.id:
            raise Failure(
                f"cannot replace {old.name} with {named[0]}: no other member has this name",
                BAD_ARGUMENTS,
            )
        return found
    chosen = successor_of(client, old.id)
    for member in members:
        if member.id == chosen:
            return member
    learners = [member for member in members if member.learner and member != old]
    if len(learners) > 1:
        names = [member.name or f"{member.id:x}" for member in learners]
        raise Failure(
            f"cannot decide which member replaces {old.name}, because {' and '.join(names)} are"
            f" learners. Choose one, such as: kvorumctl member replace {old.name} {names[0]}"
        )
    return learners[0] if learners else None


def _replace_running(client: Client, old: Member, new: Member | None) -> int:
    if new is None:
        write(f"{old.name} stays in the cluster until its successor can vote. ")
        if made := _token(client):
            write(f"On the new machine, run:\nkvorum up --join {made} --replace {old.name}\n")
        else:
            write(_by_hand(old, f"member replace {old.name}") + _ELSEWHERE)
        return 0
    intend(client, old.id, new.id)
    _promote(client, new)
    remove_replaced(client, new.id, lambda text: write(f"{text}\n"))
    return 0


def _promote(client: Client, member: Member) -> None:
    if member.learner:
        promote(client, member.id)
        write(f"{member.name or 'The new member'} has copied all data and can now vote.\n")
