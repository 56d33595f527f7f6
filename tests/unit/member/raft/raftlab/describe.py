"""Formats entries, messages and calls to the storage as the traces do.

In etcd, Raft exchanges messages with its storage. Kvorum makes direct calls instead, which are
shown as the equivalent messages, from the arguments of these calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from kvorum.common.types import MemberID
from kvorum.member.raft.codec import decode_entry_conf_change
from kvorum.member.raft.errors import DecodeError
from kvorum.member.raft.progress import Progress
from kvorum.member.raft.rawnode import Write
from kvorum.member.raft.types import (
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

LETTERS = {
    ConfChangeType.ADD_NODE: "v",
    ConfChangeType.ADD_LEARNER_NODE: "l",
    ConfChangeType.REMOVE_NODE: "r",
    ConfChangeType.UPDATE_NODE: "u",
}

_ESCAPES = {7: "a", 8: "b", 12: "f", 10: "n", 13: "r", 9: "t", 11: "v", 34: '"', 92: "\\"}


def quoted(data: bytes) -> str:
    """Bytes in double quotes, as Go prints them."""
    shown = []
    for byte in data:
        if byte in _ESCAPES:
            shown.append("\\" + _ESCAPES[byte])
        elif 0x20 <= byte < 0x7F:
            shown.append(chr(byte))
        else:
            shown.append(f"\\x{byte:02x}")
    return '"' + "".join(shown) + '"'


def target(member: MemberID) -> str:
    return "None" if member == NONE else f"{member:x}"


def changes(singles: Iterable[ConfChangeSingle]) -> str:
    return " ".join(f"{LETTERS[one.type]}{one.node_id}" for one in singles)


def entry(one: Entry) -> str:
    if one.type is EntryType.NORMAL:
        content = quoted(one.data)
    else:
        try:
            content = changes(decode_entry_conf_change(one).as_v2().changes)
        except DecodeError as error:
            content = str(error)
    return f"{one.term}/{one.index} {one.type} {content}".rstrip()


def entries(some: Iterable[Entry]) -> str:
    return "".join(entry(one) + "\n" for one in some)


def hard_state(state: HardState) -> str:
    vote = f" Vote:{state.vote}" if state.vote else ""
    return f"Term:{state.term}{vote} Commit:{state.commit}"


def conf_state(state: ConfState) -> str:
    fields = (
        ("Voters", state.voters),
        ("VotersOutgoing", state.voters_outgoing),
        ("Learners", state.learners),
        ("LearnersNext", state.learners_next),
    )
    shown = " ".join(f"{name}:[{' '.join(map(str, members))}]" for name, members in fields)
    return f"{shown} AutoLeave:{str(state.auto_leave).lower()}"


def snapshot(one: Snapshot) -> str:
    meta = one.metadata
    return f"Index:{meta.index} Term:{meta.term} ConfState:{conf_state(meta.conf_state)}"


def progress(members: Mapping[MemberID, Progress]) -> str:
    """One line a member, in the order of the ids."""
    return "".join(f"{member}: {one}\n" for member, one in sorted(members.items()))


def read_states(states: Sequence[ReadState]) -> str:
    shown = (f"{{{state.index} [{' '.join(map(str, state.context))}]}}" for state in states)
    return f"[{' '.join(shown)}]"


def message(m: Message) -> str:
    text = f"{target(m.from_)}->{target(m.to)} {m.type} Term:{m.term} Log:{m.log_term}/{m.index}"
    if m.reject:
        text += f" Rejected (Hint: {m.reject_hint})"
    if m.commit:
        text += f" Commit:{m.commit}"
    return text + _payload(m.entries, m.snapshot)


def _payload(some: Sequence[Entry], state: Snapshot | None = None) -> str:
    text = ""
    if len(some) == 1:
        text = f" Entries:[{entry(some[0])}]"
    elif some:
        text = f" Entries:{_block(map(entry, some))}"
    if state is not None and not state.is_empty():
        text += f"\n  Snapshot: {snapshot(state)}"
    return text


def _block(items: Iterable[str]) -> str:
    return "[" + "".join(f"\n  {line}" for item in items for line in item.split("\n")) + "\n]"


def with_responses(request: str, responses: Sequence[str]) -> str:
    return f"{request} Responses:{_block(responses)}" if responses else request


def take_unstable(member: MemberID, write: Write) -> str:
    state = write.hard_state or EMPTY_HARD_STATE
    text = f"{member:x}->AppendThread {MsgType.STORAGE_APPEND} Term:{state.term} Log:0/0"
    if state.commit:
        text += f" Commit:{state.commit}"
    if state.vote:
        text += f" Vote:{state.vote}"
    return text + _payload(write.entries, write.snapshot)


def persisted(member: MemberID, write: Write) -> str:
    term, index = write.last or (0, 0)
    head = f"AppendThread->{member:x} {MsgType.STORAGE_APPEND_RESP}"
    return f"{head} Term:{write.term} Log:{term}/{index}{_payload((), write.snapshot)}"


def take_committed(member: MemberID, batch: Sequence[Entry]) -> str:
    return f"{member:x}->ApplyThread {MsgType.STORAGE_APPLY} Term:0 Log:0/0{_payload(batch)}"


def applied(member: MemberID, batch: Sequence[Entry]) -> str:
    return f"ApplyThread->{member:x} {MsgType.STORAGE_APPLY_RESP} Term:0 Log:0/0{_payload(batch)}"


def write(one: Write | None, reads: Sequence[ReadState]) -> Iterator[str]:
    """Yield the lines of a Ready about its write. The traces put the reads between them."""
    if one is not None and one.hard_state is not None:
        yield f"HardState {hard_state(one.hard_state)}\n"
    if reads:
        yield f"ReadStates {read_states(reads)}\n"
    if one is not None and one.entries:
        yield "Entries:\n" + entries(one.entries)
    if one is not None and one.snapshot is not None:
        yield f"Snapshot {snapshot(one.snapshot)}\n"
