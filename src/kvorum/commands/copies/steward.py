"""Runs in a thread beside a copy's member. It tells the program when the member is ready, notices
if the member was replaced, and replaces other members while its own is the leader."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from kvorum.client.data import Member
from kvorum.client.errors import Error
from kvorum.commands.copies.addresses import address_of, peer_url_of
from kvorum.commands.copies.agreement import CopyStage, Greeting
from kvorum.commands.copies.local import HURRY, ROUND, DirectClient, LocalCopy
from kvorum.commands.copies.seats import AWAY, Seat, SeatChange, next_change
from kvorum.commands.copies.waiting import no_majority
from kvorum.commands.up.replacing import is_passing
from kvorum.common.log import get_logger
from kvorum.embed.orders import START_AGAIN

_GAP: Final = 5.0
"""After this many seconds without a round as leader, earlier observations no longer count: this
process was paused, or another member was the leader."""

lg = get_logger()


class Steward:
    def __init__(self, copy: LocalCopy) -> None:
        self._copy = copy
        self._members: list[Member] = []
        self._away_since: dict[int, float] = {}
        self._led = 0.0
        """When the last round as leader ended."""

    def is_needed(self) -> bool:
        """Whether another copy can take over this member's seat, or is doing so."""
        copy, members = self._copy, self._members
        is_changing = len(members) > copy.orders.members or any(one.learner for one in members)
        return copy.serves and (is_changing or bool(copy.greeter.spares()))

    def run(self) -> NoReturn:
        while True:
            is_busy = True
            try:
                is_busy = self._round()
            except (Error, OSError) as error:
                if not (isinstance(error, Error) and is_passing(error)):
                    lg.warn("cannot look after the cluster's members", error=error)
                    is_busy = False
            time.sleep(HURRY if is_busy else ROUND)

    def _round(self) -> bool:
        """Return whether a change is in progress."""
        copy = self._copy
        self._members = members = copy.members_from([copy.address])
        own = self._own(members)
        copy.serves = own is not None and not own.learner
        if own is None or own.learner:
            self._ask_others()
            return True
        client = copy.client([copy.address])
        self._keep_address(client, own)
        copy.announce(members)
        copy.program.waits("")
        copy.program.report("ready", True)
        copy.program.confirm()
        if client.cluster.status()[0].leader != own.id:
            return False
        decide = partial(
            next_change,
            self._seats(members, own),
            leader=own.id,
            members=copy.orders.members,
            patience=copy.orders.replace_after,
        )
        # Call the spares back only if something depends on them.
        change = decide(copy.greeter.spares()) and decide(self._reachable_spares())
        if change is None:
            return False
        if change.reason == AWAY and self._works(change):
            self._away_since.pop(change.id, None)
        else:
            self._carry_out(client, change)
        return True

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
        copy.program.waits("this copy's member is catching up" if members else no_majority(copy))
        if own is not None:
            self._keep_address(copy.client(serving), own)
        elif members:
            lg.warn("this member was removed from its cluster while it was away")
            copy.enter(CopyStage.SPARE)
            os._exit(START_AGAIN)

    def _keep_address(self, client: DirectClient, own: Member) -> None:
        """Tell the cluster if this copy has a new address."""
        url = peer_url_of(self._copy.address)
        if url not in own.peer_urls:
            client.cluster.update_member(own.id, url)

    def _seats(self, members: list[Member], own: Member) -> list[Seat]:
        """Greet the members' copies. This must come after the list of members was read: a copy
        that has no member after it was listed with one has really lost it."""
        copy = self._copy
        earlier = self._away_since if time.monotonic() - self._led < _GAP else {}
        others = {**copy.greeter.greet(copy.known), copy.address: copy.greeting()}
        now = time.monotonic()
        self._away_since, self._led, seats = {}, now, []
        for member in members:
            address = address_of(member.peer_urls[0])
            seat = _seat(member, address, others.get(address), copy.state.cluster)
            if seat.away and member is not own:
                since = self._away_since[member.id] = earlier.get(member.id, now - HURRY)
                seat = seat._replace(away=now - since)
            seats.append(seat)
        return seats

    def _reachable_spares(self) -> list[str]:
        """Return the spares that this copy can call, too. Only they can receive the data."""
        greeter = self._copy.greeter
        found = greeter.greet(greeter.spares()).values()
        return [one.address for one in found if isinstance(one, Greeting) and not one.leaves]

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
        self._copy.program.report("changed", text)


def _seat(member: Member, address: str, other: Greeting | str | None, cluster: str) -> Seat:
    """Return what one greeting says about a member. ``away`` is 1 if it is not working."""
    seat = Seat(member.id, address, member.learner, away=1.0)
    if not isinstance(other, Greeting) or other.state.cluster != cluster:
        return seat
    is_invited = member.learner and not member.name
    if other.state.stage is CopyStage.SPARE and not is_invited:
        return seat._replace(is_lost=True)
    is_same = member.name in ("", other.state.name)
    works = is_same and (other.serves or member.learner)
    return seat._replace(away=0.0 if works else 1.0, leaves=is_same and other.leaves)
