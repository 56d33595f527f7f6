"""Recent changes, as sentences that are kept in memory and written to the member's log.

All members describe a change in the cluster's log in the same words, and with the same ID. This
makes it possible to merge the events of several members, even if some of them are down.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any, Final

from kvorum._common.log import get_logger
from kvorum._common.reserved_names import AUTOPILOT_PAUSED_ROLE, JOIN_USER_PREFIX, is_reserved_key
from kvorum._member.alarm import get_alarm_name
from kvorum._member.config.cluster_settings import list_stored
from kvorum._member.ipc.key_truncation import (
    EMPTY_LABEL,
    ROOT_PREFIX,
    Label,
    Prefix,
    truncate_key,
    truncate_label,
)
from kvorum._member.ipc.sidecar_messages import (
    AUTOPILOT_EVENT,
    LEADER_CHANGED,
    MANY_KEYS_CHANGED,
    MEMBER_CHANGED,
    OUTCOME_EMPTY,
    OUTCOME_REJECTED,
    RECORD_REPAIRED,
    ClusterEvent,
    ServerActivityReport,
)
from kvorum._operations.sidecar.insight.follower_contacts import FollowerContacts
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext
from kvorum._wire.pb import etcdserverpb as pb

MAX_EVENTS: Final = 2000
"""Maximum number of events to keep. They take a few hundred KB."""
MERGE_WINDOW_SECONDS: Final = 60.0
"""If a user changes many keys under the same prefix again within this many seconds, the changes
belong to the same event."""
MAX_EVENT_DURATION_SECONDS: Final = 3600.0
"""Seconds after which an ongoing change becomes a new event, so that it does not look old."""
MAX_ONGOING_EVENTS: Final = 100
"""Maximum number of ongoing events. If there are more, all of them are closed, and further changes
start new events."""
MAX_TEXT_CHARS: Final = 1000
"""Maximum length of an event's text in characters. It can contain several names."""
OUTAGE_SECONDS: Final = 3.0
"""Seconds without a leader that count as an outage. An ordinary election takes less."""

# The values of Event.Kind and Severity. The module that defines them is only loaded on demand.
KIND_MEMBERS, KIND_KEYS, KIND_USERS, KIND_SPACE, _, KIND_BACKUPS, KIND_AUTOPILOT = range(7)
SEVERITY_OK, _, SEVERITY_WARNING, SEVERITY_FAILING = range(4)

lg = get_logger(__name__)

_AUTH_EVENT_TEMPLATES: Final = {
    "auth_enable": ("enabled authentication", "Authentication was enabled"),
    "auth_disable": ("disabled authentication", "Authentication was disabled"),
    "auth_user_add": ("added user {name}", "User {name} was added"),
    "auth_user_delete": ("deleted user {name}", "User {name} was deleted"),
    "auth_user_change_password": (
        "changed the password of user {name}",
        "The password of user {name} was changed",
    ),
    "auth_user_grant_role": (
        "granted role {role} to user {user}",
        "Role {role} was granted to user {user}",
    ),
    "auth_user_revoke_role": (
        "revoked role {role} from user {name}",
        "Role {role} was revoked from user {name}",
    ),
    "auth_role_add": ("added role {name}", "Role {name} was added"),
    "auth_role_delete": ("deleted role {role}", "Role {role} was deleted"),
    "auth_role_grant_permission": (
        "granted a permission to role {name}",
        "A permission was granted to role {name}",
    ),
    "auth_role_revoke_permission": (
        "revoked a permission from role {role}",
        "A permission was revoked from role {role}",
    ),
}
"""The texts for changes of users and roles. The first follows the name of the user who made the
change, and the second is used if that user is unknown. The placeholders are fields of the
request."""
_PAUSE_EVENT_TEMPLATES: Final = {
    "auth_role_add": ("paused the autopilot", "The autopilot was paused"),
    "auth_role_delete": ("resumed the autopilot", "The autopilot was resumed"),
}


@dataclass(eq=False, repr=False)
class ClusterEventRecord:
    """One event. ``time`` is a Unix time in seconds. While a user keeps changing keys,
    ``key_count`` grows, and ``updated_at`` is the time of the latest change."""

    time: float
    text: str
    id: str
    kind: int = KIND_MEMBERS
    severity: int = SEVERITY_OK
    member: str = ""
    user: Label = EMPTY_LABEL
    prefix: Prefix = ROOT_PREFIX
    revision: int = 0
    key_count: int = 0

    def __post_init__(self) -> None:
        self.updated_at = self.time
        self.text, self.id = self.text[:MAX_TEXT_CHARS], self.id[:MAX_TEXT_CHARS]


class ClusterEventLog:
    """Collects events. The server reports cluster events, and other parts of the sidecar add their
    own. Reports up to ``last_logged_sequence`` have already been logged."""

    def __init__(self, context: SidecarContext, last_logged_sequence: int = 0) -> None:
        self.events: deque[ClusterEventRecord] = deque(maxlen=MAX_EVENTS)
        self.repair_count = 0
        self._context = context
        self._last_logged_sequence = last_logged_sequence
        self._member_names: dict[int, str] = {}
        self._ongoing: dict[tuple[str, str, bytes], ClusterEventRecord] = {}
        self._leader = 0
        self._election = (0, 0.0)
        """The last term in which this member was elected, and when."""
        self._followers: FollowerContacts | None = None
        """Only while this member leads, because followers do not talk to each other."""
        self._leaderless_since: float | None = None
        self._is_outage_recorded = False
        self._recording_since: float | None = None
        self._is_already_logged = False

    def record(self, event: ClusterEventRecord) -> None:
        self.events.append(event)
        if not self._is_already_logged:
            log = lg.info if event.severity == SEVERITY_OK else lg.warn
            log("event", event=event.text, user=event.user, member=event.member)

    @property
    def start(self) -> float:
        """The Unix time before which events are unknown."""
        if len(self.events) == MAX_EVENTS:
            return self.events[0].time
        return self._recording_since or self._context.started_at

    def get_election_time(self, term: int) -> float | None:
        """Return the Unix time at which this member became the leader of a term, if known."""
        return self._election[1] if self._election[0] == term else None

    def observe(self, report: ServerActivityReport) -> None:
        if self._recording_since is None:
            # A sidecar that was restarted receives only the latest reports.
            is_first = report.sequence == 1
            self._recording_since = self._context.started_at if is_first else report.time
        # Keep the names of removed members, because the event of their removal needs them.
        for member in report.members or ():
            self._member_names[member.id] = (
                member.name or _get_first_address(member.peer_urls) or f"{member.id:x}"
            )
        self._is_already_logged = report.sequence <= self._last_logged_sequence
        for event in report.events:
            handler = _EVENT_HANDLERS.get(event.kind)
            if handler is not None and event.outcome != OUTCOME_REJECTED:
                handler(self, event)
        self._leader = report.leader or self._leader
        self._record_outage_if_due(report.time)
        self._record_follower_contacts(report)
        self._is_already_logged = False

    def _get_member_name(self, member: int) -> str:
        return self._member_names.get(member, f"{member:x}")

    # Keys

    def _on_many_keys_changed(self, event: ClusterEvent) -> None:
        count, verb, name = event.content
        prefix, user, now = truncate_key(name), truncate_label(event.user), event.time
        record = self._ongoing.get((verb, user, prefix))
        if (
            record is None
            or now - record.updated_at > MERGE_WINDOW_SECONDS
            or now - record.time > MAX_EVENT_DURATION_SECONDS
        ):
            record = ClusterEventRecord(
                now,
                _describe_key_changes(user, verb, count, prefix),
                f"revision {event.revision}",
                kind=KIND_KEYS,
                user=user,
                prefix=prefix,
                revision=event.revision,
            )
            if len(self._ongoing) >= MAX_ONGOING_EVENTS:
                self._ongoing.clear()
            self._ongoing[verb, user, prefix] = record
            self.record(record)
        record.key_count, record.updated_at = record.key_count + count, now
        record.text = _describe_key_changes(user, verb, record.key_count, prefix)

    def _on_compaction(self, event: ClusterEvent) -> None:
        user, revision = truncate_label(event.user), _decode_inner_request(event).revision
        subject = f"history before revision {revision:,}"
        text = f"{user} compacted {subject}" if user else f"H{subject[1:]} was compacted"
        self._record_request_event(event, text, kind=KIND_SPACE, user=user, revision=revision)

    # Members

    def _on_member_changed(self, event: ClusterEvent) -> None:
        kind, member, urls = event.content
        descriptions = {
            "add": "was added",
            "remove": "was removed",
            "promote": "became a voting member",
            "update": "has new peer addresses",
        }
        name = self._get_member_name(member)
        event_id = f"{kind} {member:x} {' '.join(urls)}".rstrip()
        self.record(
            ClusterEventRecord(event.time, f"{name} {descriptions[kind]}", event_id, member=name)
        )

    def _on_member_started(self, event: ClusterEvent) -> None:
        """Record that a member has published its name, which it does once after each start."""
        name = self._get_member_name(_decode_inner_request(event).member_ID)
        self._record_request_event(event, f"{name} started", member=name)

    def _on_alarm(self, event: ClusterEvent) -> None:
        request = _decode_inner_request(event)
        name, alarm = self._get_member_name(request.memberID), get_alarm_name(request.alarm)
        kind = KIND_SPACE if request.alarm == pb.NOSPACE else KIND_MEMBERS
        if request.action == pb.AlarmRequest.ACTIVATE:
            text = f"{name} raised the {alarm} alarm: writes are refused"
            self._record_request_event(
                event, text, kind=kind, severity=SEVERITY_FAILING, member=name
            )
        # An empty outcome means that there was no such alarm.
        elif request.action == pb.AlarmRequest.DEACTIVATE and event.outcome != OUTCOME_EMPTY:
            self._record_request_event(
                event, f"The {alarm} alarm for {name} was cleared", kind=kind, member=name
            )

    def _on_cluster_version_set(self, event: ClusterEvent) -> None:
        self._record_request_event(
            event, f"The cluster version is now {_decode_inner_request(event).ver}"
        )

    def _on_downgrade(self, event: ClusterEvent) -> None:
        request = _decode_inner_request(event)
        text = f"A downgrade to {request.ver} started" if request.enabled else "The downgrade ended"
        self._record_request_event(event, text)

    def _on_leader_changed(self, event: ClusterEvent) -> None:
        """Record that the leader has changed or been lost."""
        leader, term, is_self, _ = event.content
        self._followers = None
        if not leader:
            self._leaderless_since = self._leaderless_since or event.time
            return
        if is_self:
            self._election = term, event.time
        self._record_end_of_outage(event.time)
        # A follower that has just started does not know when its leader was elected.
        if is_self or self._leader not in (0, leader):
            text, name = self._describe_election(event), self._get_member_name(leader)
            self.record(ClusterEventRecord(event.time, text, f"term {term}", member=name))
        self._leader, self._leaderless_since = leader, None

    def _describe_election(self, event: ClusterEvent) -> str:
        leader, _, is_self, was_transferred = event.content
        text = f"{self._get_member_name(leader)} became leader"
        # Only the new leader knows why, and how long it took. A follower may have been cut off.
        if not is_self or not self._leader:
            return text
        if self._leader == leader:
            text += " again"
        else:
            reason = "handed over leadership" if was_transferred else "did not respond"
            text += f" because {self._get_member_name(self._leader)} {reason}"
        seconds = event.time - (self._leaderless_since or event.time)
        return f"{text}, after {seconds:,.0f} s without a leader" if seconds >= 1 else text

    def _record_outage_if_due(self, now: float) -> None:
        """Record that this member has lost its leader for longer than an election takes. It cannot
        tell whether the others have one."""
        since, name = self._leaderless_since, self._context.config.name
        if not self._leader or since is None or self._is_outage_recorded:
            return
        if now - since >= OUTAGE_SECONDS:
            self._is_outage_recorded = True
            text = f"{name} lost contact with the majority: writes through it fail"
            event_id = f"outage {name} {since}"
            self.record(
                ClusterEventRecord(since, text, event_id, severity=SEVERITY_FAILING, member=name)
            )

    def _record_end_of_outage(self, now: float) -> None:
        self._record_outage_if_due(now)
        since, name = self._leaderless_since, self._context.config.name
        if since is not None and self._is_outage_recorded:
            self._is_outage_recorded = False
            text = f"{name} is in contact with a majority again, after {now - since:,.0f} s"
            self.record(ClusterEventRecord(now, text, f"outage {name} {now}", member=name))

    def _record_follower_contacts(self, report: ServerActivityReport) -> None:
        if not report.is_leader:
            return
        self._followers = self._followers or FollowerContacts()
        if report.members is not None:
            self._followers.keep_only({member.id for member in report.members})
        config = self._context.config
        # With slow heartbeats, a healthy follower is silent for longer.
        patience = max(OUTAGE_SECONDS, config.election_timeout / 1000)
        for change in self._followers.observe(report.time, report.heard, patience):
            name = self._get_member_name(change.member)
            if change.has_returned:
                time, severity = report.time, SEVERITY_OK
                text = f"{name} responds again, after {time - change.silent_since:,.0f} s"
            else:
                time, severity = change.silent_since, SEVERITY_WARNING
                text = f"{name} stopped responding to the leader, {config.name}"
            event_id = f"contact {name} {time}"
            self.record(ClusterEventRecord(time, text, event_id, severity=severity, member=name))

    def _on_record_repaired(self, event: ClusterEvent) -> None:
        self.repair_count += 1
        revision, member = event.content
        name = self._context.config.name
        text = (
            f"Revision {revision:,} was damaged on {name}'s disk, and repaired with {member}'s copy"
        )
        self.record(
            ClusterEventRecord(
                event.time,
                text,
                f"mended {name} {revision}",
                severity=SEVERITY_WARNING,
                member=name,
            )
        )

    def _on_autopilot_event(self, event: ClusterEvent) -> None:
        text, is_warning = event.content
        event_id = f"autopilot {self._context.config.name} {event.time}"
        severity = SEVERITY_WARNING if is_warning else SEVERITY_OK
        self.record(
            ClusterEventRecord(event.time, text, event_id, kind=KIND_AUTOPILOT, severity=severity)
        )

    # Users

    def _on_auth_change(self, event: ClusterEvent) -> None:
        names = {
            field.name: truncate_label(value)
            for field, value in _decode_inner_request(event).ListFields()
            if isinstance(value, str)
        }
        active, passive = _AUTH_EVENT_TEMPLATES[event.kind]
        kind = KIND_USERS
        if event.kind in _PAUSE_EVENT_TEMPLATES and AUTOPILOT_PAUSED_ROLE in names.values():
            (active, passive), kind = _PAUSE_EVENT_TEMPLATES[event.kind], KIND_AUTOPILOT
        if settings := list_stored(names.values()):
            # The role of the previous value is deleted afterwards.
            if event.kind != "auth_role_add":
                return
            name, _, value = settings[0]
            active = f"set {name} to {value or 'its default'}"
            passive = f"{name} was set to {value or 'its default'}"
        if _is_join_token_change(event, names):
            # A token causes about ten changes. One event is enough.
            if event.kind != "auth_user_add":
                return
            active, passive = "created a join token", "A join token was created"
        user = truncate_label(event.user)
        # Empty names are missing from the fields.
        values = {"name": "", "user": "", "role": "", **names}
        text = f"{user} {active.format_map(values)}" if user else passive.format_map(values)
        self._record_request_event(event, text, kind=kind, user=user)

    def _record_request_event(self, event: ClusterEvent, text: str, **fields: Any) -> None:
        """Record the effect of a request."""
        # The request's bytes can differ between members, because the leader may have encoded them
        # again. The ID in them is the same.
        request_id = _decode_raft_request(event).header.ID
        self.record(ClusterEventRecord(event.time, text, f"entry {request_id:x}", **fields))


def _decode_raft_request(event: ClusterEvent) -> pb.InternalRaftRequest:
    return pb.InternalRaftRequest.FromString(event.content)


def _decode_inner_request(event: ClusterEvent) -> Any:
    """Return the request in an entry of the log."""
    return getattr(_decode_raft_request(event), event.kind)


def _is_join_token_change(event: ClusterEvent, names: dict[str, Label]) -> bool:
    """Whether a change of users or roles is part of a join token's normal lifecycle."""
    subjects = [names[field] for field in ("name", "user", "role") if field in names]
    if not subjects or not all(name.startswith(JOIN_USER_PREFIX) for name in subjects):
        return False
    if event.kind == "auth_role_grant_permission":
        permission = _decode_inner_request(event).perm
        return is_reserved_key(permission.key, permission.range_end)
    return event.kind != "auth_user_change_password"


_EVENT_HANDLERS: Final = {
    MANY_KEYS_CHANGED: ClusterEventLog._on_many_keys_changed,
    MEMBER_CHANGED: ClusterEventLog._on_member_changed,
    LEADER_CHANGED: ClusterEventLog._on_leader_changed,
    RECORD_REPAIRED: ClusterEventLog._on_record_repaired,
    AUTOPILOT_EVENT: ClusterEventLog._on_autopilot_event,
    "compaction": ClusterEventLog._on_compaction,
    "alarm": ClusterEventLog._on_alarm,
    "cluster_version_set": ClusterEventLog._on_cluster_version_set,
    "cluster_member_attr_set": ClusterEventLog._on_member_started,
    "downgrade_info_set": ClusterEventLog._on_downgrade,
    **dict.fromkeys(_AUTH_EVENT_TEMPLATES, ClusterEventLog._on_auth_change),
}


def _get_first_address(urls: tuple[str, ...]) -> str:
    return urls[0].rpartition("/")[2] if urls else ""


def _describe_key_changes(user: Label, verb: str, count: int, prefix: Prefix) -> str:
    location = (
        f" under {truncate_label(prefix.decode('utf-8', 'backslashreplace'))}" if prefix else ""
    )
    if user:
        return f"{user} {verb} {count:,} keys{location}"
    return f"{count:,} keys{location} were {'written' if verb == 'wrote' else verb}"
