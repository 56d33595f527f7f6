"""The part of ``member replace`` that ends a CORRUPT alarm.

The alarm refuses all writes, so no successor could join first. Instead, the member is removed, the
alarm is cleared, and a new member is added with the same URLs, so that the machine can
join again.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum.client import Client
from kvorum.client.data import Member
from kvorum.client.errors import Error
from kvorum.client.methods import ALARM, HASH_KV, MEMBER_REMOVE
from kvorum.commands.tools.ctl.connection import Connection
from kvorum.commands.tools.ctl.endpoints import ask_all
from kvorum.commands.tools.ctl.insights import MEMBERS
from kvorum.commands.tools.ctl.local import add_launches
from kvorum.commands.tools.ctl.show import write
from kvorum.commands.tools.errors import Failure
from kvorum.commands.tools.options import Invocation
from kvorum.commands.up.replacing import PAUSE, persist
from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import insightpb
from kvorum.sidecar.insight.rules import advice
from kvorum.sidecar.insight.rules.validation import validate

Hashes = dict[str, tuple[int, int]]
"""By member name: the hash of its keys, and the revision of its last compaction."""
_NOTICE_SECONDS: Final = 5.0
"""How long to wait until the members' reports include a member that has just been added."""


def corrupt_alarms(connection: Connection) -> list[int]:
    """Return the member IDs in all CORRUPT alarms."""
    alarms = connection.ask(ALARM, pb.AlarmRequest(action=pb.AlarmRequest.GET)).alarms
    return [alarm.memberID for alarm in alarms if alarm.alarm == pb.CORRUPT]


def remove_corrupt(call: Invocation, members: list[Member], old: Member) -> Invocation | None:
    """Remove a member, and clear the CORRUPT alarms if the remaining members have the same data.
    Return the call with their endpoints, or None if the alarm is still active."""
    others = [member for member in members if member != old]
    urls = [url for member in others for url in member.client_urls]
    if not urls:
        raise Failure(
            f"{old.name} has the only copy of the data. Restore the cluster from a backup"
        )
    # The given endpoints come last, because the removed member may be among them.
    rest = Invocation(
        call.path, call.words, {**call.given, "endpoints": [*urls, *call["endpoints"]]}, call.behind
    )
    connection = Connection(rest)
    hashes = _hashes(connection, members)
    check_culprit(old.name, hashes, len(members))
    accused = corrupt_alarms(connection)
    # An accused member that does not respond may still have the wrong data.
    unchecked = [one.name for one in others if one.id in accused and one.name not in hashes]
    if old.id not in accused and 0 not in accused and len(set(hashes.values())) < 2:
        raise Failure(
            f"the CORRUPT alarm is not for {old.name}. To resolve it first, run `kvorumctl doctor`"
        )
    request = pb.MemberRemoveRequest(ID=old.id)
    persist(lambda: connection.ask(MEMBER_REMOVE, request), errors.MemberNotFound.message)
    write(f"Removed {old.name} from the cluster.\n")
    hashes.pop(old.name, None)
    if unchecked or len(set(hashes.values())) > 1:
        if not unchecked and all(one.id not in accused for one in others):
            # Otherwise, `doctor` would suggest clearing the removed member's alarm.
            connection.ask(
                ALARM, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.CORRUPT)
            )
        write("The data of other members differs, too. Run `kvorumctl doctor` again.\n")
        return None
    for member in accused:
        clear = pb.AlarmRequest(
            action=pb.AlarmRequest.DEACTIVATE, memberID=member, alarm=pb.CORRUPT
        )
        persist(partial(connection.ask, ALARM, clear), "")
    write("Cleared the CORRUPT alarm. The cluster accepts reads and writes again.\n")
    return rest


def _hashes(connection: Connection, members: list[Member]) -> Hashes:
    """Return the hashes of the members that respond. They are for each member's latest revision,
    which should be the same everywhere, because the alarm refuses writes."""
    names = {member.client_urls[0]: member.name for member in members if member.client_urls}
    request = pb.HashKVRequest()
    told = ask_all(connection, list(names), lambda link, at: link.ask(HASH_KV, request, at=at))
    return {
        names[one.endpoint]: (one.answer.hash, one.answer.compact_revision)
        for one in told
        if one.answer is not None
    }


def check_culprit(name: str, hashes: Hashes, members: int) -> None:
    """Raise Failure if this member agrees with the majority, and another one does not. An etcd
    leader whose own data is wrong raises the alarm for a healthy follower."""
    own = hashes.get(name)
    differing = [other for other, found in hashes.items() if found != own]
    if own is not None and differing and Counter(hashes.values())[own] > members // 2:
        raise Failure(
            f"{name} has the same data as the majority, but {differing[0]} does not. Nothing was"
            f" changed. Run this instead: kvorumctl member replace {differing[0]}"
        )


def add_again(call: Invocation, client: Client, old: Member) -> None:
    """Add a member with the URLs and the role of a removed one, and print how to start it."""
    # A second voter that has not started yet would stop the first.
    learner = old.learner or sum(not one.learner for one in client.cluster.members()) == 1
    persist(
        lambda: client.cluster.add_member(*old.peer_urls, learner=learner),
        errors.PeerURLExist.message,
    )
    members = client.cluster.members()
    new = next(member for member in members if member.peer_urls == old.peer_urls)
    promote = f"Once it is running, let it vote:\n    kvorumctl member promote {new.id:x}\n"
    promote = promote if learner and not old.learner else ""
    report, reports = reported(Connection(call), new.id)
    if command := advice.rejoin(report, reports):
        where = "Run it on its machine" if advice.machine(report) else "Run it"
        write(
            f"{old.name} can now rejoin. {advice.rejoining(report.launch)} {where}, then run"
            f" `kvorumctl doctor` again:\n{command}\n{promote}"
        )
        return
    cluster = ",".join(
        f"{old.name if member == new else member.name}={url}"
        for member in members
        for url in member.peer_urls
    )
    folder = report.launch.data_dir or "the value of its --data-dir"
    write(
        f"{old.name} can now rejoin. Run `kvorumctl doctor` on its machine, which may know a single"
        f" command for that. If it does not, rename the data directory ({folder}), and start"
        f" {old.name} in the same way as before, but with these settings:\n"
        f"    --initial-cluster={cluster} --initial-cluster-state=existing\n{promote}"
    )


def reported(
    connection: Connection, new: int
) -> tuple[insightpb.MemberReport, list[insightpb.MemberReport]]:
    """Return the report on a member that has just been added, and the reports on all members. The
    first has no launch if no member knows how it ran."""
    end = time.monotonic() + _NOTICE_SECONDS
    while True:
        is_early = False
        for name in connection.endpoints:
            with suppress(Error):  # etcd does not have this method
                request = insightpb.MembersRequest()
                response = connection.ask(MEMBERS, request, at=connection.at(name))
                reports = list(map(validate, response.members))
                add_launches(reports, os.environ)
                report = next((one for one in reports if one.id == new), None)
                if report is not None and report.launch.data_dir:
                    return report, reports
                is_early |= report is None
        if not is_early or time.monotonic() > end:
            return insightpb.MemberReport(), []
        time.sleep(PAUSE)
