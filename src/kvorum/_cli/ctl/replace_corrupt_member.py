"""The part of ``member replace`` that resolves a CORRUPT alarm.

The alarm blocks all writes, so no replacement could join first. Instead, the member is removed, the
alarm is cleared, and a learner is added with the same URLs, so that the machine can join again.

The command refuses to remove a member whose hash agrees with the majority while another's does not.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from kvorum._cli.ctl.connection import Connection
from kvorum._cli.ctl.endpoint_commands import query_endpoints
from kvorum._cli.ctl.printer import write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError
from kvorum._common import errors
from kvorum._common.shell_commands import format_command, format_replace_command
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.provisioning.default_settings import format_initial_cluster
from kvorum._hosting.provisioning.member_replacement import add_learner, retry_request
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client
from kvorum.client.results import Member
from kvorum.client.rpc_methods import ALARM, HASH_KV, MEMBER_REMOVE

MemberHashes = dict[str, tuple[int, int]]
"""By member name: the hash of its keys, and the revision of its last compaction."""


def fetch_corrupt_member_ids(connection: Connection) -> list[int]:
    """Return the member IDs in all CORRUPT alarms."""
    alarms = connection.request(ALARM, pb.AlarmRequest(action=pb.AlarmRequest.GET)).alarms
    return [alarm.memberID for alarm in alarms if alarm.alarm == pb.CORRUPT]


def remove_corrupt_member(
    invocation: Invocation, members: list[Member], old: Member
) -> Invocation | None:
    """Remove a member, and clear the CORRUPT alarms if the remaining members have the same data.
    Return the invocation with their endpoints, or None if the alarm is still active."""
    others = [member for member in members if member != old]
    urls = [url for member in others for url in member.client_urls]
    if not urls:
        raise CommandError(
            f"{old.name} has the only copy of the data. Restore the cluster from a backup"
        )
    # The given endpoints come last, because the removed member may be among them.
    remaining = Invocation(
        invocation.path,
        invocation.args,
        {**invocation.explicit_flags, "endpoints": [*urls, *invocation["endpoints"]]},
        invocation.trailing_count,
    )
    connection = Connection(remaining)
    hashes = _fetch_member_hashes(connection, members)
    refuse_if_hash_matches_majority(old.name, hashes, len(members))
    alarmed_ids = fetch_corrupt_member_ids(connection)
    # A member with an alarm that does not respond may still have the wrong data.
    unchecked = [
        member.name for member in others if member.id in alarmed_ids and member.name not in hashes
    ]
    if old.id not in alarmed_ids and 0 not in alarmed_ids and len(set(hashes.values())) < 2:
        raise CommandError(
            f"the CORRUPT alarm is not for {old.name}. To resolve it first, run `kvorumctl doctor`"
        )
    request = pb.MemberRemoveRequest(ID=old.id)
    retry_request(lambda: connection.request(MEMBER_REMOVE, request), errors.MemberNotFound.message)
    write_stdout(f"Removed {escape_for_terminal(old.name)} from the cluster.\n")
    hashes.pop(old.name, None)
    if unchecked or len(set(hashes.values())) > 1:
        if not unchecked and all(member.id not in alarmed_ids for member in others):
            # Otherwise, `doctor` would suggest clearing the removed member's alarm.
            connection.request(
                ALARM, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.CORRUPT)
            )
        write_stdout("The data of other members differs, too. Run `kvorumctl doctor` again.\n")
        return None
    for member in alarmed_ids:
        clear = pb.AlarmRequest(
            action=pb.AlarmRequest.DEACTIVATE, memberID=member, alarm=pb.CORRUPT
        )
        retry_request(partial(connection.request, ALARM, clear), "")
    write_stdout("Cleared the CORRUPT alarm. The cluster accepts reads and writes again.\n")
    return remaining


def _fetch_member_hashes(connection: Connection, members: list[Member]) -> MemberHashes:
    """Return the hashes of the members that respond. They are for each member's latest revision,
    which should be the same everywhere, because the alarm refuses writes."""
    names = {member.client_urls[0]: member.name for member in members if member.client_urls}
    request = pb.HashKVRequest()
    replies = query_endpoints(
        connection,
        list(names),
        lambda conn, endpoint: conn.request(HASH_KV, request, endpoint=endpoint),
    )
    return {
        names[reply.endpoint]: (reply.response.hash, reply.response.compact_revision)
        for reply in replies
        if reply.response is not None
    }


def refuse_if_hash_matches_majority(name: str, hashes: MemberHashes, member_count: int) -> None:
    """Raise `CommandError` if this member agrees with the majority, and another one does not. An
    etcd leader whose own data is wrong raises the alarm for a healthy follower."""
    own = hashes.get(name)
    differing = [other for other, other_hash in hashes.items() if other_hash != own]
    if own is not None and differing and Counter(hashes.values())[own] > member_count // 2:
        raise CommandError(
            f"{name} has the same data as the majority, but {differing[0]} does not. Nothing was"
            f" changed. Run this instead: {format_replace_command(differing[0])}"
        )


def re_add_member(client: Client, old: Member) -> None:
    """Add a learner with the URLs of a removed member, and print how to start it."""
    new = add_learner(client, ",".join(old.peer_urls))
    cluster = format_initial_cluster(client.cluster.members(), new.id, old.name)
    flags = format_command(f"--initial-cluster={cluster}", "--initial-cluster-state=existing")
    write_stdout(
        f"{escape_for_terminal(old.name)} can now join again. Stop it, rename its data directory,"
        f" and start it in the same way as before, but with these settings:\n    {flags}\n"
    )
    if not old.learner:
        write_stdout(f"Once it is running, let it vote:\n    kvorumctl member promote {new.id:x}\n")
