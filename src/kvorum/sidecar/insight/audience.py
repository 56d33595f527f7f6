"""Who may see which fields in the responses of the service Insight.

Every field must be listed below. Only root can see a field that is missing, and a test fails. Data
that is derived from several responses must be derived only from what the user may see, as in
`diagnose`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import IntEnum
from functools import cache
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message


class Audience(IntEnum):
    """Each level may also see everything that the levels before it may see."""

    USERS = 0
    """Every user, even without a role. If authentication is disabled, everyone who can connect to
    the member."""
    READERS = 1
    """Users with permission to read the keys in the request."""
    ROOT = 2


class _Seen(NamedTuple):
    """The fields of a message, by who may see them. Only root sees the text of fields in
    ``hinted``. Other users see that there is one."""

    users: str = ""
    readers: str = ""
    root: str = ""
    hinted: str = ""


HINT: Final = "only the user root can see the reason"
"""Replaces a text that only root may see."""

FIELDS: Final[Mapping[str, _Seen]] = {
    "etcdserverpb.ResponseHeader": _Seen("cluster_id member_id revision raft_term"),
    "mvccpb.KeyValue": _Seen(
        readers="key create_revision mod_revision version value lease",
    ),
    "insightpb.Silence": _Seen("member name reason"),
    "insightpb.MembersResponse": _Seen("header members"),
    "insightpb.MemberReport": _Seen(
        "launch peer_urls compacted "
        "id name client_urls state silence last_heard version release started committed applied"
        " last_words heard_words"
        " behind sync_p50 sync_p99 sync_history clock_offset db_size db_size_in_use quota disk_free"
        " disk_size certificates calls call_p99 alarms memory cpu term leader learner backup"
        " repaired integrity"
        " links secondhand log_term log_index confirmed cluster_alarms certificates_unknown"
    ),
    "insightpb.Launch": _Seen("by name namespace has_tokens member", root="command pid data_dir"),
    "insightpb.Integrity": _Seen(
        "agreed scrubbed outliers disputed damaged blocked last_fault last_repair"
    ),
    "insightpb.Link": _Seen("member url reached error connected quiet live"),
    "insightpb.Alarm": _Seen("member name"),
    "insightpb.BackupReport": _Seen(
        "member name taking rank newest full tested waiting encrypted",
        root="archive signing_key",
        hinted="errors damage",
    ),
    "insightpb.LastWords": _Seen("member time cause withdrawn", root="place", hinted="error"),
    "insightpb.Certificate": _Seen("use ends renews", root="file name"),
    "insightpb.DiagnoseResponse": _Seen("header facts findings next checks members evidence"),
    "insightpb.Evidence": _Seen("now revision traffic usual space"),
    "insightpb.Fact": _Seen("question severity answer detail detail_severity"),
    "insightpb.Finding": _Seen(
        "rule severity fault figures since ended first command on link member column",
        readers="prefix",
        root="user address",
    ),
    "insightpb.EventsResponse": _Seen("header events silent"),
    # Only root sees most events: see `event_list`.
    "insightpb.Event": _Seen("time kind severity text member revision id", root="user prefix"),
    "insightpb.TrafficResponse": _Seen(
        "header start step lines all silent",
        root="users addresses methods prefixes senders slowest joint",
    ),
    "insightpb.Line": _Seen("quantity member chosen values times"),
    "insightpb.Times": _Seen("buckets calls"),
    "insightpb.Load": _Seen(
        "method calls bytes errors watches seconds", root="user address prefix"
    ),
    "insightpb.SlowCall": _Seen(
        "time method is_range member seconds steps result", root="user address key"
    ),
    "insightpb.Step": _Seen("name seconds"),
    "insightpb.SpaceResponse": _Seen(
        "header live history free quota full_in growth counted retentions since",
        readers="prefixes",
    ),
    "insightpb.PrefixSize": _Seen(readers="prefix keys live history growth growth_history"),
    "insightpb.Retention": _Seen("seconds revision freed"),
    "insightpb.TreeResponse": _Seen("header", readers="nodes more keys"),
    "insightpb.TreeNode": _Seen(readers="name is_key keys size version value_size"),
    "insightpb.VersionsResponse": _Seen("header", readers="versions more"),
    "insightpb.KeyVersion": _Seen(readers="kv deleted value_size writer"),
    "insightpb.Writer": _Seen(readers="revision time", root="user address"),
    "insightpb.WritersResponse": _Seen("header at", root="writers"),
    "insightpb.HeldResponse": _Seen("header", readers="leases all_leases locks"),
    "insightpb.HeldLease": _Seen(readers="id keys first_key granted left kept_alive", root="user"),
    "insightpb.HeldLock": _Seen(readers="name holder waiting"),
    "insightpb.Waiter": _Seen(readers="key lease left writer"),
    "insightpb.RightsResponse": _Seen("header", root="rights users"),
    "insightpb.Right": _Seen(root="user reads reads_below writes writes_below roles last_seen"),
    # The token is for the user who has just sent the password.
    "insightpb.VisitResponse": _Seen("header token"),
    "insightpb.BackupsResponse": _Seen(
        "header reports silent", root="timelines", hinted="unlisted"
    ),
    "insightpb.BackupTimeline": _Seen(
        root="name begun ended last fulls changes changes_size unsigned broken"
    ),
    "insightpb.FullBackup": _Seen(root="name time revision size tested changes_size damaged"),
}


def shown_to(audience: Audience, message: Message) -> None:
    """Remove all fields that this audience may not see from a message."""
    if audience is Audience.ROOT:
        return
    cleared, hinted, within = _rules(audience, message.DESCRIPTOR)
    for name in cleared:
        message.ClearField(name)
    for name in hinted:
        text = getattr(message, name)
        if text and isinstance(text, str):
            setattr(message, name, HINT)
        elif text:
            text[:] = [HINT]
    for name in within:
        for one in _messages(message, name):
            shown_to(audience, one)


class _Rules(NamedTuple):
    """``within`` lists the fields whose messages also have fields to hide."""

    cleared: tuple[str, ...]
    hinted: tuple[str, ...]
    within: tuple[str, ...]


@cache
def _rules(audience: Audience, descriptor: Any) -> _Rules:
    seen = FIELDS.get(descriptor.full_name, _Seen())
    allowed = " ".join(seen[: audience + 1]).split()
    hinted = tuple(seen.hinted.split())
    cleared = [one.name for one in descriptor.fields if one.name not in (*allowed, *hinted)]
    within = [
        one.name
        for one in descriptor.fields
        if one.name in allowed
        and one.message_type is not None
        and any(_rules(audience, one.message_type))
    ]
    return _Rules(tuple(cleared), hinted, tuple(within))


def _messages(message: Message, name: str) -> Iterator[Message]:
    value = getattr(message, name)
    if not isinstance(value, Message):
        yield from value
    elif message.HasField(name):
        yield value
