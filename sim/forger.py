"""Messages that no member has sent, and log entries that only members of etcd's ask for."""

from __future__ import annotations

from random import Random
from typing import Final

from kvorum.common.pb.wire import encode_varint
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.types import NO_TERM, Entry, EntryType, Message, MsgType
from kvorum.member.server.consensus.request import encode_request

_MAX_TERM: Final = Term((1 << 64) - 1)
_READ_ONLY_REQUESTS: Final = ("range", "auth_status", "auth_user_list", "auth_role_list")
"""etcd's members have put these into the log; they change nothing."""


def forge_invalid_message(random: Random, source: MemberID, target: MemberID) -> Message:
    """A message that would end a member, or all of them, if it were believed."""
    entry = Entry(_MAX_TERM, Index(1 << 40), data=b"")
    malformed = Entry(data=b"\xff" + random.randbytes(20))
    bad_conf_change = Entry(type=EntryType.CONF_CHANGE, data=b"\xff")
    return random.choice(
        [
            Message(MsgType.HEARTBEAT, target, source, _MAX_TERM),
            Message(MsgType.VOTE, target, source, _MAX_TERM, log_term=_MAX_TERM),
            Message(MsgType.APP, target, source, _MAX_TERM, entries=[entry]),
            Message(MsgType.PROP, target, source, NO_TERM, entries=[malformed]),
            Message(MsgType.PROP, target, source, NO_TERM, entries=[bad_conf_change]),
        ]
    )


def forge_etcd_read_proposal(random: Random, source: MemberID, target: MemberID) -> Message:
    """A proposal, as a member of etcd's could send it."""
    data = encode_request(
        random.choice(_READ_ONLY_REQUESTS), b"", encode_varint(random.getrandbits(63) | 1)
    )
    return Message(MsgType.PROP, target, source, NO_TERM, entries=[Entry(data=data)])
