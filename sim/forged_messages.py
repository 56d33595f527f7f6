"""Builds two kinds of messages that Kvorum never sends itself: invalid Raft messages and etcd's
read-only proposals."""

from __future__ import annotations

from random import Random
from typing import Final

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import NO_TERM, Entry, EntryType, Message, MsgType
from kvorum._member.server.consensus.request_codec import encode_request
from kvorum._wire.pb.varint import encode_varint

_MAX_TERM: Final = Term((1 << 64) - 1)
_READ_ONLY_REQUESTS: Final = ("range", "auth_status", "auth_user_list", "auth_role_list")
"""Read-only requests that etcd members may put in the Raft log."""


def forge_invalid_message(random: Random, source: MemberID, target: MemberID) -> Message:
    """Return a message that would crash one or all members if it were accepted."""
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
    """Return a proposal for a read-only request, like those that etcd members send."""
    data = encode_request(
        random.choice(_READ_ONLY_REQUESTS), b"", encode_varint(random.getrandbits(63) | 1)
    )
    return Message(MsgType.PROP, target, source, NO_TERM, entries=[Entry(data=data)])
