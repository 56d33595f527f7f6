"""Who may see which fields in Insight responses.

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


class AccessLevel(IntEnum):
    """Each level may also see everything that the levels before it may see."""

    USERS = 0
    """Every user, even without a role. If authentication is disabled, everyone who can connect to
    the member."""
    READERS = 1
    """Users with permission to read the keys in the request."""
    ROOT = 2


class _FieldVisibility(NamedTuple):
    """The fields of a message, grouped by who may see them. Only root sees the text of ``masked``
    fields. Other users see a placeholder."""

    users: str = ""
    readers: str = ""
    root: str = ""
    masked: str = ""


MASKED_TEXT: Final = "only the user root can see the reason"
"""Replaces a text that only root may see."""

FIELD_VISIBILITY: Final[Mapping[str, _FieldVisibility]] = {
    "etcdserverpb.ResponseHeader": _FieldVisibility("cluster_id member_id revision raft_term"),
    "mvccpb.KeyValue": _FieldVisibility(
        readers="key create_revision mod_revision version value lease",
    ),
    "insightpb.Silence": _FieldVisibility("member name reason"),
    "insightpb.MembersResponse": _FieldVisibility("header members"),
    "insightpb.MemberReport": _FieldVisibility(
        "has_tokens managed peer_urls compacted build_missing from_wheel "
        "id name client_urls state silence last_heard version release started committed applied"
        " silence_cause last_words heard_words"
        " behind sync_p50 sync_p99 sync_history clock_offset db_size db_size_in_use quota disk_free"
        " disk_size certificates calls call_p99 alarms memory cpu term leader learner backup"
        " repaired integrity autopilot overrides wal_disk_free wal_disk_size disk_reads"
        " quota_reduced leader_since"
        " links secondhand log_term log_index confirmed cluster_alarms certificates_unknown",
        root="data_dir wal_dir",
    ),
    "insightpb.Integrity": _FieldVisibility(
        "agreed scrubbed outliers disputed damaged blocked last_fault last_repair former_members"
        " failed_scrubs"
    ),
    "insightpb.AutopilotReport": _FieldVisibility(
        "paused busy min_history aged_revision sync_low sync_high transferred defragmented"
        " defragment_failed turn history repack_gain"
    ),
    "insightpb.HistoryEstimate": _FieldVisibility(
        "complete compacted revision freed total tombstones"
    ),
    "insightpb.Link": _FieldVisibility("member url reached error connected quiet live"),
    "insightpb.Alarm": _FieldVisibility("member name"),
    "insightpb.BackupReport": _FieldVisibility(
        "member name taking rank newest full tested waiting encrypted can_decrypt archived",
        root="archive signing_key full_name",
        masked="errors damage",
    ),
    "insightpb.LastWords": _FieldVisibility(
        "member time cause withdrawn", root="place", masked="error"
    ),
    "insightpb.Certificate": _FieldVisibility("use ends renews", root="file name"),
    "insightpb.DiagnoseResponse": _FieldVisibility(
        "header facts findings next checks members evidence autopilot"
    ),
    "insightpb.Evidence": _FieldVisibility("now revision traffic usual space", readers="queues"),
    "insightpb.Fact": _FieldVisibility("question severity answer detail detail_severity"),
    "insightpb.Finding": _FieldVisibility(
        "rule severity fault figures since ended command on link member members column",
        readers="prefix",
        root="user address",
    ),
    "insightpb.EventsResponse": _FieldVisibility("header events silent start more restricted gaps"),
    "insightpb.EventGap": _FieldVisibility("name before"),
    # Most events are visible only to root: see `handlers.events`.
    "insightpb.Event": _FieldVisibility(
        "time kind severity text member revision id", root="user prefix"
    ),
    "insightpb.TrafficResponse": _FieldVisibility(
        "header start step lines all silent recorded",
        root="users addresses methods prefixes senders slowest joint",
    ),
    "insightpb.Line": _FieldVisibility("quantity member chosen values times"),
    "insightpb.Times": _FieldVisibility("buckets calls"),
    "insightpb.Load": _FieldVisibility(
        "method calls bytes errors watches seconds", root="user address prefix"
    ),
    "insightpb.SlowCall": _FieldVisibility(
        "time method is_range member seconds steps result", root="user address key"
    ),
    "insightpb.Step": _FieldVisibility("name seconds"),
    "insightpb.SpaceResponse": _FieldVisibility(
        "header live history free quota full_in growth counted retentions since estimated size"
        " compacted",
        readers="prefixes largest",
        root="users",
    ),
    "insightpb.UserSize": _FieldVisibility(root="user size"),
    "insightpb.PrefixSize": _FieldVisibility(
        readers="prefix keys live history growth growth_history"
    ),
    "insightpb.Retention": _FieldVisibility("seconds revision freed"),
    "insightpb.TreeResponse": _FieldVisibility("header", readers="nodes more keys"),
    "insightpb.TreeNode": _FieldVisibility(readers="name is_key keys size version value_size"),
    "insightpb.VersionsResponse": _FieldVisibility("header", readers="versions more compacted"),
    "insightpb.KeyVersion": _FieldVisibility(readers="kv deleted value_size writer"),
    "insightpb.Writer": _FieldVisibility(readers="revision time", root="user address"),
    "insightpb.WritersResponse": _FieldVisibility("header at", root="writers"),
    "insightpb.HeldResponse": _FieldVisibility(
        "header",
        readers="leases all_leases locks all_locks all_held all_waiting lines all_lines counted"
        " limited leaderless",
    ),
    "insightpb.HeldLease": _FieldVisibility(
        readers="id keys first_key granted left kept_alive", root="user"
    ),
    "insightpb.HeldLock": _FieldVisibility(
        readers="name kind capacity holders all_holders waiting all_waiting unknown all_unknown"
        " blocker"
    ),
    "insightpb.Waiter": _FieldVisibility(
        readers="key lease left kept_alive writer name since mode partitions"
    ),
    "insightpb.QueuesResponse": _FieldVisibility(
        "header",
        readers="queues all_queues all_waiting workers all_workers counted limited searching"
        " too_many leaderless gone_workers",
    ),
    "insightpb.Queue": _FieldVisibility(
        readers="kind name prefix waiting taken delayed failed oldest_age problem running"
        " set_aside workers last_worker_age unserved_age"
    ),
    "insightpb.Worker": _FieldVisibility(
        readers="kind prefix name lease gone slots holds queues_unknown"
    ),
    "insightpb.Holding": _FieldVisibility(readers="queue taken delayed running"),
    "insightpb.QueueItemsResponse": _FieldVisibility("header", readers="items next"),
    "insightpb.QueueItem": _FieldVisibility(readers="id name state age attempts arguments"),
    "insightpb.RightsResponse": _FieldVisibility("header", root="rights users"),
    "insightpb.Right": _FieldVisibility(
        root="user reads reads_below writes writes_below roles last_seen"
        " reads_until writes_until read_ranges write_ranges"
    ),
    # The token is for the user who has just sent the password.
    "insightpb.VisitResponse": _FieldVisibility("header token"),
    "insightpb.BackupsResponse": _FieldVisibility(
        "header reports silent", root="timelines", masked="unlisted"
    ),
    "insightpb.BackupTimeline": _FieldVisibility(
        root="name begun ended last fulls changes changes_size unsigned broken keys cluster status"
    ),
    "insightpb.FullBackup": _FieldVisibility(
        root="name time revision size tested changes_size damaged"
    ),
}


def redact_message(access_level: AccessLevel, message: Message) -> None:
    """Remove from a message all fields that are not visible at this access level."""
    if access_level is AccessLevel.ROOT:
        return
    cleared, masked, nested = _get_redaction_rules(access_level, message.DESCRIPTOR)
    for name in cleared:
        message.ClearField(name)
    for name in masked:
        text = getattr(message, name)
        if text and isinstance(text, str):
            setattr(message, name, MASKED_TEXT)
        elif text:
            text[:] = [MASKED_TEXT]
    for name in nested:
        for child in _iter_submessages(message, name):
            redact_message(access_level, child)


class _RedactionRules(NamedTuple):
    """``nested`` lists the fields whose messages also have fields to hide."""

    cleared: tuple[str, ...]
    masked: tuple[str, ...]
    nested: tuple[str, ...]


@cache
def _get_redaction_rules(access_level: AccessLevel, descriptor: Any) -> _RedactionRules:
    visibility = FIELD_VISIBILITY.get(descriptor.full_name, _FieldVisibility())
    allowed = " ".join(visibility[: access_level + 1]).split()
    masked = tuple(visibility.masked.split())
    cleared = [field.name for field in descriptor.fields if field.name not in (*allowed, *masked)]
    nested = [
        field.name
        for field in descriptor.fields
        if field.name in allowed
        and field.message_type is not None
        and any(_get_redaction_rules(access_level, field.message_type))
    ]
    return _RedactionRules(tuple(cleared), masked, tuple(nested))


def _iter_submessages(message: Message, name: str) -> Iterator[Message]:
    value = getattr(message, name)
    if not isinstance(value, Message):
        yield from value
    elif message.HasField(name):
        yield value
