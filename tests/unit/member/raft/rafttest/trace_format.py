"""Formats entries, messages and storage calls as they appear in etcd's traces.

In etcd, Raft exchanges messages with its storage. Kvorum makes direct calls instead, so each call
is formatted as the equivalent message.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from kvorum._common.types import MemberID
from kvorum._member.raft.codec import decode_entry_conf_change
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.progress import Progress
from kvorum._member.raft.rawnode import PendingStorageWrite
from kvorum._member.raft.types import (
    EMPTY_HARD_STATE,
    NONE,
    ConfChangeSingle,
    ConfChangeType,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MsgType,
    ReadState,
    Snapshot,
)

CONF_CHANGE_LETTERS = {
    ConfChangeType.ADD_NODE: "v",
    ConfChangeType.ADD_LEARNER_NODE: "l",
    ConfChangeType.REMOVE_NODE: "r",
    ConfChangeType.UPDATE_NODE: "u",
}

_ESCAPES = {7: "a", 8: "b", 12: "f", 10: "n", 13: "r", 9: "t", 11: "v", 34: '"', 92: "\\"}


def quote_bytes(data: bytes) -> str:
    """Quote and escape bytes as Go does."""
    parts = []
    for byte in data:
        if byte in _ESCAPES:
            parts.append("\\" + _ESCAPES[byte])
        elif 0x20 <= byte < 0x7F:
            parts.append(chr(byte))
        else:
            parts.append(f"\\x{byte:02x}")
    return '"' + "".join(parts) + '"'


def format_member_id(member: MemberID) -> str:
    return "None" if member == NONE else f"{member:x}"


def format_conf_changes(changes: Iterable[ConfChangeSingle]) -> str:
    return " ".join(f"{CONF_CHANGE_LETTERS[change.type]}{change.node_id}" for change in changes)


def format_entry(entry: Entry) -> str:
    if entry.type is EntryType.NORMAL:
        content = quote_bytes(entry.data)
    else:
        try:
            content = format_conf_changes(decode_entry_conf_change(entry).as_v2().changes)
        except DecodeError as error:
            content = str(error)
    return f"{entry.term}/{entry.index} {entry.type} {content}".rstrip()


def format_entries(entries: Iterable[Entry]) -> str:
    return "".join(format_entry(entry) + "\n" for entry in entries)


def format_hard_state(state: HardState) -> str:
    vote = f" Vote:{state.vote}" if state.vote else ""
    return f"Term:{state.term}{vote} Commit:{state.commit}"


def format_conf_state(state: ConfState) -> str:
    fields = (
        ("Voters", state.voters),
        ("VotersOutgoing", state.voters_outgoing),
        ("Learners", state.learners),
        ("LearnersNext", state.learners_next),
    )
    text = " ".join(f"{name}:[{' '.join(map(str, members))}]" for name, members in fields)
    return f"{text} AutoLeave:{str(state.auto_leave).lower()}"


def format_snapshot(snapshot: Snapshot) -> str:
    meta = snapshot.metadata
    return f"Index:{meta.index} Term:{meta.term} ConfState:{format_conf_state(meta.conf_state)}"


def format_progress(members: Mapping[MemberID, Progress]) -> str:
    """Return one line per member, sorted by ID."""
    return "".join(f"{member}: {progress}\n" for member, progress in sorted(members.items()))


def format_read_states(states: Sequence[ReadState]) -> str:
    parts = (f"{{{state.index} [{' '.join(map(str, state.context))}]}}" for state in states)
    return f"[{' '.join(parts)}]"


def format_message(m: Message) -> str:
    text = f"{format_member_id(m.from_)}->{format_member_id(m.to)} {m.type}"
    text += f" Term:{m.term} Log:{m.log_term}/{m.index}"
    if m.reject:
        text += f" Rejected (Hint: {m.reject_hint})"
    if m.commit:
        text += f" Commit:{m.commit}"
    return text + _format_payload(m.entries, m.snapshot)


def _format_payload(entries: Sequence[Entry], snapshot: Snapshot | None = None) -> str:
    text = ""
    if len(entries) == 1:
        text = f" Entries:[{format_entry(entries[0])}]"
    elif entries:
        text = f" Entries:{_format_indented_list(map(format_entry, entries))}"
    if snapshot is not None and not snapshot.is_empty():
        text += f"\n  Snapshot: {format_snapshot(snapshot)}"
    return text


def _format_indented_list(items: Iterable[str]) -> str:
    return "[" + "".join(f"\n  {line}" for item in items for line in item.split("\n")) + "\n]"


def format_with_responses(request: str, responses: Sequence[str]) -> str:
    return f"{request} Responses:{_format_indented_list(responses)}" if responses else request


def format_storage_append(member: MemberID, write: PendingStorageWrite) -> str:
    state = write.hard_state or EMPTY_HARD_STATE
    text = f"{member:x}->AppendThread {MsgType.STORAGE_APPEND} Term:{state.term} Log:0/0"
    if state.commit:
        text += f" Commit:{state.commit}"
    if state.vote:
        text += f" Vote:{state.vote}"
    return text + _format_payload(write.entries, write.snapshot)


def format_storage_append_response(member: MemberID, write: PendingStorageWrite) -> str:
    term, index = write.last_entry_id or (0, 0)
    prefix = f"AppendThread->{member:x} {MsgType.STORAGE_APPEND_RESP}"
    return f"{prefix} Term:{write.term} Log:{term}/{index}{_format_payload((), write.snapshot)}"


def format_storage_apply(member: MemberID, batch: Sequence[Entry]) -> str:
    return f"{member:x}->ApplyThread {MsgType.STORAGE_APPLY} Term:0 Log:0/0{_format_payload(batch)}"


def format_storage_apply_response(member: MemberID, batch: Sequence[Entry]) -> str:
    payload = _format_payload(batch)
    return f"ApplyThread->{member:x} {MsgType.STORAGE_APPLY_RESP} Term:0 Log:0/0{payload}"


def format_ready_lines(
    write: PendingStorageWrite | None, reads: Sequence[ReadState]
) -> Iterator[str]:
    """Yield the lines that describe a Ready: its pending write and its read states. The lines are
    in the same order as in etcd's traces."""
    if write is not None and write.hard_state is not None:
        yield f"HardState {format_hard_state(write.hard_state)}\n"
    if reads:
        yield f"ReadStates {format_read_states(reads)}\n"
    if write is not None and write.entries:
        yield "Entries:\n" + format_entries(write.entries)
    if write is not None and write.snapshot is not None:
        yield f"Snapshot {format_snapshot(write.snapshot)}\n"
