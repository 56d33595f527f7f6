"""Runs in a thread beside a copy's member. It tells the program when the member is ready, notices
if the member was replaced, and replaces other members while its own is the leader."""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from kvorum.client.data import Member
from kvorum.client.errors import Error
from kvorum.commands.copies.addresses import address_of, peer_url_of
from kvorum.commands.copies.agreement import CopyStage, Greeting, Greetings
from kvorum.commands.copies.local import HURRY, ROUND, DirectClient, LocalCopy
from kvorum.commands.copies.seats import (
    AWAY,
    HURRIED_PATIENCE,
    Seat,
    SeatChange,
    next_change,
    target_size,
)
from kvorum.commands.copies.waiting import no_majority, resizing
from kvorum.commands.up.replacing import is_passing
from kvorum.common.log import get_logger

_GAP: Final = 5.0
"""After this many seconds without a round as leader, earlier observations no longer count: this
process was paused, or another member was the leader."""

REMOVED: Final = "this copy's member was removed from the cluster"

lg = get_logger()


class Steward:
    def __init__(self, copy: LocalCopy) -> None:
        self._copy = copy
        self._is_needed = True
        self._orders = copy.orders
        self._away_since: dict[int, float] = {}
        self._led = 0.0
        """When the last round as leader ended."""

    def is_needed(self) -> bool:
        """Whether the member must stay although its programs have left, because the cluster is
        about to change. This is assumed until it has been checked."""
        return self._copy.serves and self._is_needed

    def run(self) -> NoReturn:
        while True:
            is_busy = True
            try:
                is_busy = self._round()
            except (Error, OSError) as error:
                if not (isinstance(error, Error) and is_passing(error)):
                    lg.warn("cannot look after the cluster's members", error=error)
                    is_busy = False
            if self._copy.programs.leaves:
                time.sleep(HURRY)
            else:
                self._copy.programs.wait_until_left(HURRY if is_busy else ROUND)

    def _round(self) -> bool:
        """Return whether a change is in progress."""
        copy = self._copy
        members = copy.members_from([copy.address])
        own = self._own(members)
        copy.serves = own is not None and not own.learner
        if own is None or own.learner:
            self._ask_others()
            return True
        if not copy.is_ready:
            self._check_single_cluster(members)
        client = copy.client([copy.address])
        self._keep_address(client, own)
        copy.announce(members)
        if self._orders != copy.orders:  # a reloaded program may have another list
            self._orders = copy.orders
            copy.look_around()
        if copy.programs.leaves:
            self._is_needed = bool(self._pending_change(members, own))
        elif not copy.is_ready and (reason := self._pending_change(members, own)):
            copy.programs.waits(reason)
        else:
            copy.report_ready(len(members))
        copy.programs.confirm()
        if client.cluster.status()[0].leader != own.id:
            return not copy.is_ready
        others = copy.greeter.greet(copy.known)
        decide = partial(
            next_change,
            self._seats(members, own, others),
            leader=own.id,
            patience=copy.orders.replace_after,
        )
        spares = copy.greeter.spares()
        change = decide(copy.requests(members, {**spares, **others}))
        if change is not None:
            # Only spares that this copy can call, too, can receive the data.
            change = decide(copy.requests(members, {**copy.greeter.greet(spares), **others}))
        if change is None:
            return not copy.is_ready
        if change.reason == AWAY and self._works(change):
            self._away_since.pop(change.id, None)
        else:
            self._carry_out(client, change)
        return True

    def _check_single_cluster(self, members: list[Member]) -> None:
        """Exit if another copy serves this cluster with other members. That happens if a directory
        was rolled back to before a handover. Only an operator knows which one it is."""
        copy = self._copy
        listed = {address_of(member.peer_urls[0]) for member in members}
        for address in set(copy.serving(copy.look_around())) - listed:
            theirs: set[int] = set()
            with suppress(Error), DirectClient(copy.access, [address]) as client:
                theirs = {member.id for member in client.cluster.members()}
            # Ask again, because the members may just have changed.
            ours = {member.id for member in copy.members_from([copy.address])}
            if theirs and ours and theirs.isdisjoint(ours | {member.id for member in members}):
                copy.programs.report(
                    "lost",
                    f"the copy at {address} runs this cluster with other members, so its directory"
                    f" or {copy.home.folder} was rolled back. Stop the outdated copy, move its"
                    " directory away, and start both",
                )
                os._exit(1)

    def _pending_change(self, members: list[Member], own: Member) -> str:
        """Describe what the leader is about to change; empty if it has no reason to. Until then, it
        is not safe to stop a copy. Waiting for `replace_after` does not count."""
        copy = self._copy
        others = {**copy.greeter.spares(), **copy.look_around()}
        others[copy.address] = copy.greeting()
        seats = [_seat(member, others, copy.state.cluster) for member in members]
        seats = [one._replace(away=HURRIED_PATIENCE) if one.away else one for one in seats]
        requests = copy.requests(members, others)
        if next_change(seats, requests, leader=own.id, patience=math.inf) is None:
            return ""
        return resizing(sum(not one.learner for one in seats), target_size(seats, requests))

    def _works(self, change: SeatChange) -> bool:
        """Whether a member is in contact with the majority, although its copy does not greet.
        Anyone who can open connections can delay the greetings."""
        with suppress(Error), DirectClient(self._copy.access, [change.address]) as client:
            client.cluster.members()  # only a majority can confirm the list
            return any(status.member == change.id for status in client.cluster.status())
        return False

    def _own(self, members: list[Member]) -> Member | None:
        """Return this copy's member. Until its first start is complete, it has no name."""
        name, url = self._copy.state.name, peer_url_of(self._copy.address)
        return next(
            (one for one in members if one.name == name or (not one.name and url in one.peer_urls)),
            None,
        )

    def _ask_others(self) -> None:
        """Find out why the member does not serve. It cannot learn of its removal by itself if all
        the members that it knows have been replaced, too."""
        copy = self._copy
        serving = copy.serving(copy.look_around())
        members = copy.members_from(serving)
        own = self._own(members)
        copy.programs.waits("this copy's member is catching up" if members else no_majority(copy))
        if own is not None:
            self._keep_address(copy.client(serving), own)
        elif members:
            lg.warn("this member was removed from its cluster while it was away")
            copy.enter(CopyStage.SPARE)
            copy.programs.report("restart", REMOVED)
            os._exit(0)

    def _keep_address(self, client: DirectClient, own: Member) -> None:
        """Tell the cluster if this copy has a new address."""
        url = peer_url_of(self._copy.address)
        if url not in own.peer_urls:
            client.cluster.update_member(own.id, url)

    def _seats(self, members: list[Member], own: Member, others: Greetings) -> list[Seat]:
        """The greetings must be newer than the list of members: a copy that has no member after it
        was listed with one has really lost it."""
        copy = self._copy
        earlier = self._away_since if time.monotonic() - self._led < _GAP else {}
        others = {**others, copy.address: copy.greeting()}
        now = time.monotonic()
        self._away_since, self._led, seats = {}, now, []
        for member in members:
            seat = _seat(member, others, copy.state.cluster)
            if seat.away and member is not own:
                since = self._away_since[member.id] = earlier.get(member.id, now - HURRY)
                seat = seat._replace(away=now - since)
            seats.append(seat)
        return seats

    def _carry_out(self, client: DirectClient, change: SeatChange) -> None:
        cluster = client.cluster
        if change.verb == "add":
            cluster.add_member(peer_url_of(change.address), learner=True)
        elif change.verb == "promote":
            cluster.promote_member(change.id)
        elif change.verb == "remove":
            cluster.remove_member(change.id)
        else:
            cluster.move_leader(change.id)
        text = f"{change.verb} {change.address}: {change.reason}"
        lg.info("changed the cluster's members", change=text)
        self._copy.programs.report("changed", text)


def _seat(member: Member, others: Greetings, cluster: str) -> Seat:
    """Return what one greeting says about a member. ``away`` is 1 if it is not working."""
    address = address_of(member.peer_urls[0])
    seat, other = Seat(member.id, address, member.learner, away=1.0), others.get(address)
    if not isinstance(other, Greeting) or other.state.cluster != cluster:
        return seat
    is_invited = member.learner and not member.name
    if other.state.stage is CopyStage.SPARE and not is_invited:
        return seat._replace(is_lost=True)
    is_same = member.name in ("", other.state.name)
    works = is_same and (other.serves or member.learner)
    return seat._replace(away=0.0 if works else 1.0, leaves=is_same and other.leaves)
