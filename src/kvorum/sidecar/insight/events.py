"""Recent changes, as sentences that are kept in memory and written to the member's log.

All members describe a change in the cluster's log in the same words, and with the same ID. This
makes it possible to merge the events of several members, even if some of them are down.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any, Final

from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.reserved import TOKEN_USERS, is_own_key
from kvorum.member.alarm import alarm_name
from kvorum.member.ipc.names import (
    EVERYTHING,
    NOBODY,
    Label,
    Prefix,
    label_of,
    prefix_of,
)
from kvorum.member.ipc.observed import (
    EMPTY,
    LEADER_CHANGED,
    MANY_CHANGED,
    MEMBER_CHANGED,
    MENDED,
    REFUSED,
    News,
    Observed,
)
from kvorum.sidecar.insight.known import Known
from kvorum.sidecar.insight.rules.limits import SLOW_SYNC
from kvorum.sidecar.insight.syncs import SyncTimes

MOST: Final = 2000
"""Maximum number of events to keep. They take a few hundred KB."""
SAME_SECONDS: Final = 60.0
"""If a user changes many keys under the same prefix again within this many seconds, the changes
belong to the same event."""
LONGEST: Final = 3600.0
"""Seconds after which an ongoing change becomes a new event, so that it does not look old."""
MAX_ONGOING: Final = 100
"""Maximum number of ongoing events. If there are more, all of them are closed, and further changes
start new events."""
MAX_TEXT: Final = 1000
"""Maximum length of an event's text in characters. It can contain several names."""
QUICK_LOOKS: Final = 30
"""A disk counts as fast again after half a minute without a slow sync."""

# The numbers of Event.Kind and Severity. The module that defines them is only loaded on demand.
MEMBERS, KEYS, USERS, SPACE, _, BACKUPS = range(6)
SOUND, _, WARNING, FAILING = range(4)

lg = get_logger(__name__)

_USERS: Final = {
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


@dataclass(eq=False, repr=False)
class Noted:
    """One event. ``time`` is a Unix time in seconds. While a user keeps changing keys, ``keys``
    grows, and ``latest`` is the time of the latest change."""

    time: float
    text: str
    id: str
    kind: int = MEMBERS
    severity: int = SOUND
    member: str = ""
    user: Label = NOBODY
    prefix: Prefix = EVERYTHING
    revision: int = 0
    keys: int = 0

    def __post_init__(self) -> None:
        self.latest = self.time
        self.text, self.id = self.text[:MAX_TEXT], self.id[:MAX_TEXT]


class EventLog:
    """Collects events. The server reports those that concern the cluster, and other parts of the
    sidecar add theirs. The reports up to the number ``told`` are in the log already."""

    def __init__(self, known: Known, told: int = 0) -> None:
        self.events: deque[Noted] = deque(maxlen=MOST)
        self.repaired = 0
        self._known = known
        self._told = told
        self._names: dict[int, str] = {}
        self._ongoing: dict[tuple[str, str, bytes], Noted] = {}
        self._leader = 0
        self._led_until: float | None = None
        self._is_logged = False

    def note(self, event: Noted) -> None:
        self.events.append(event)
        if not self._is_logged:
            log = lg.info if event.severity == SOUND else lg.warn
            log("event", event=event.text, user=event.user, member=event.member)

    def observe(self, report: Observed) -> None:
        # Keep the names of removed members, because the event of their removal needs them.
        for member in report.members or ():
            self._names[member.id] = member.name or _first(member.peer_urls) or f"{member.id:x}"
        self._is_logged = report.number <= self._told
        for news in report.news:
            tell = _TELL.get(news.kind)
            if tell is not None and news.outcome != REFUSED:
                tell(self, news)
        self._is_logged = False

    def _name(self, member: int) -> str:
        return self._names.get(member, f"{member:x}")

    # Keys

    def _many_changed(self, news: News) -> None:
        count, deleted, looked_at, first, last = news.content
        verb = "deleted" if deleted == looked_at else "changed" if deleted else "wrote"
        prefix, user, now = prefix_of(_folder(first, last)), label_of(news.user), news.time
        event = self._ongoing.get((verb, user, prefix))
        if event is None or now - event.latest > SAME_SECONDS or now - event.time > LONGEST:
            event = Noted(
                now,
                _keys_text(user, verb, count, prefix),
                f"revision {news.revision}",
                kind=KEYS,
                user=user,
                prefix=prefix,
                revision=news.revision,
            )
            if len(self._ongoing) >= MAX_ONGOING:
                self._ongoing.clear()
            self._ongoing[verb, user, prefix] = event
            self.note(event)
        event.keys, event.latest = event.keys + count, now
        event.text = _keys_text(user, verb, event.keys, prefix)

    def _compacted(self, news: News) -> None:
        user, revision = label_of(news.user), _request(news).revision
        what = f"history before revision {revision:,}"
        text = f"{user} compacted {what}" if user else f"H{what[1:]} was compacted"
        self._about(news, text, kind=SPACE, user=user, revision=revision)

    # Members

    def _member_changed(self, news: News) -> None:
        kind, member, urls = news.content
        said = {
            "add": "was added",
            "remove": "was removed",
            "promote": "became a voting member",
            "update": "has new peer addresses",
        }
        name = self._name(member)
        what = f"{kind} {member:x} {' '.join(urls)}".rstrip()
        self.note(Noted(news.time, f"{name} {said[kind]}", what, member=name))

    def _started(self, news: News) -> None:
        """Record that a member has published its name, which it does once after each start."""
        name = self._name(_request(news).member_ID)
        self._about(news, f"{name} started", member=name)

    def _alarm(self, news: News) -> None:
        asked = _request(news)
        name, alarm = self._name(asked.memberID), alarm_name(asked.alarm)
        kind = SPACE if asked.alarm == pb.NOSPACE else MEMBERS
        if asked.action == pb.AlarmRequest.ACTIVATE:
            text = f"{name} raised the {alarm} alarm: writes are refused"
            self._about(news, text, kind=kind, severity=FAILING, member=name)
        # An empty outcome means that there was no such alarm.
        elif asked.action == pb.AlarmRequest.DEACTIVATE and news.outcome != EMPTY:
            self._about(news, f"The {alarm} alarm for {name} was cleared", kind=kind, member=name)

    def _version(self, news: News) -> None:
        self._about(news, f"The cluster version is now {_request(news).ver}")

    def _downgrade(self, news: News) -> None:
        asked = _request(news)
        text = f"A downgrade to {asked.ver} started" if asked.enabled else "The downgrade ended"
        self._about(news, text)

    def _leader_changed(self, news: News) -> None:
        """Record that the leader has changed or been lost."""
        leader, term, is_here, was_asked = news.content
        former, now = self._leader, news.time
        if not leader:
            self._led_until = self._led_until or now
            return
        self._leader = leader
        alone, self._led_until = now - (self._led_until or now), None
        # A follower that has just started does not know when its leader was elected.
        if leader == former or (not former and not is_here):
            return
        text = f"{self._name(leader)} became leader"
        # Only the new leader knows why.
        if is_here and former not in (0, leader):
            why = "handed over leadership" if was_asked else "did not respond"
            text += f" because {self._name(former)} {why}"
        if alone >= 1:
            text += f", after {alone:,.0f} s without a leader"
        self.note(Noted(now, text, f"term {term}", member=self._name(leader)))

    def _mended(self, news: News) -> None:
        self.repaired += 1
        revision, member = news.content
        name = self._known.config.name
        text = (
            f"Revision {revision:,} was damaged on {name}'s disk, and repaired with {member}'s copy"
        )
        self.note(
            Noted(news.time, text, f"mended {name} {revision}", severity=WARNING, member=name)
        )

    # Users

    def _users(self, news: News) -> None:
        names = {
            field.name: label_of(value)
            for field, value in _request(news).ListFields()
            if isinstance(value, str)
        }
        active, passive = _USERS[news.kind]
        if _is_for_token(news, names):
            # A token causes about ten changes. One event is enough.
            if news.kind != "auth_user_add":
                return
            active, passive = "created a join token", "A join token was created"
        user = label_of(news.user)
        text = f"{user} {active}" if user else passive
        # Empty names are missing from the fields.
        text = text.format_map({"name": "", "user": "", "role": "", **names})
        self._about(news, text, kind=USERS, user=user)

    def _about(self, news: News, text: str, **more: Any) -> None:
        """Record the effect of a request."""
        # The request's bytes can differ between members, because the leader may have encoded them
        # again. The ID in them is the same.
        identity = _entry(news).header.ID
        self.note(Noted(news.time, text, f"entry {identity:x}", **more))


def _entry(news: News) -> pb.InternalRaftRequest:
    return pb.InternalRaftRequest.FromString(news.content)


def _request(news: News) -> Any:
    """Return the request in an entry of the log."""
    return getattr(_entry(news), news.kind)


def _is_for_token(news: News, names: dict[str, Label]) -> bool:
    """Whether a change of users or roles is part of a join token's normal life."""
    named = [names[field] for field in ("name", "user", "role") if field in names]
    if not named or not all(name.startswith(TOKEN_USERS) for name in named):
        return False
    if news.kind == "auth_role_grant_permission":
        permission = _request(news).perm
        return is_own_key(permission.key, permission.range_end)
    return news.kind != "auth_user_change_password"


_TELL: Final = {
    MANY_CHANGED: EventLog._many_changed,
    MEMBER_CHANGED: EventLog._member_changed,
    LEADER_CHANGED: EventLog._leader_changed,
    MENDED: EventLog._mended,
    "compaction": EventLog._compacted,
    "alarm": EventLog._alarm,
    "cluster_version_set": EventLog._version,
    "cluster_member_attr_set": EventLog._started,
    "downgrade_info_set": EventLog._downgrade,
    **dict.fromkeys(_USERS, EventLog._users),
}


class DiskWatch:
    """Records when the disk with this member's log becomes slow, and when it is fast again. The
    owner calls `look` every second."""

    def __init__(self, known: Known, syncs: SyncTimes, events: EventLog) -> None:
        self._known, self._syncs, self._events = known, syncs, events
        self._usual = 0.0
        self._was_slow = False
        self._quick = 0
        self._slow_since: float | None = None

    def look(self) -> None:
        seconds = self._syncs.recent(0.99)
        if seconds is None:
            return
        is_slow, was_slow = seconds >= SLOW_SYNC, self._was_slow
        self._was_slow = is_slow
        self._quick = 0 if is_slow else self._quick + 1
        if self._slow_since is None:
            if not is_slow:
                self._usual = seconds
            # Ignore a disk that is slow only for a moment.
            elif was_slow:
                self._slow_since = self._known.unix_time()
                self._note(f"rose from {_ms(self._usual)} to {_ms(seconds)}", WARNING)
        elif self._quick >= QUICK_LOOKS:
            self._slow_since = None
            self._note(f"is back to {_ms(seconds)}", SOUND)

    def _note(self, what: str, severity: int) -> None:
        name, now = self._known.config.name, self._known.unix_time()
        text = f"{name}'s log sync time {what}"
        self._events.note(Noted(now, text, f"disk {name} {now}", severity=severity, member=name))


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms"


def _first(urls: tuple[str, ...]) -> str:
    return urls[0].rpartition("/")[2] if urls else ""


def _folder(first: bytes, last: bytes) -> bytes:
    """Return the common prefix of all keys from the first to the last, up to a slash if it has
    one."""
    same = 0
    while first[same : same + 1] == last[same : same + 1] != b"":
        same += 1
    prefix = first[:same]
    return prefix[: prefix.rfind(b"/") + 1] or prefix


def _keys_text(user: Label, verb: str, count: int, prefix: Prefix) -> str:
    where = f" under {label_of(prefix.decode('utf-8', 'backslashreplace'))}" if prefix else ""
    if user:
        return f"{user} {verb} {count:,} keys{where}"
    return f"{count:,} keys{where} were {'written' if verb == 'wrote' else verb}"
