"""The encoding of the ``message`` stream, and of the MsgSnap that precedes a database.

The stream is a sequence of lengths and messages: 8 bytes (big endian) with the length of the next
raftpb.Message, then this message. A MsgHeartbeat from member 0 to member 0 is a link heartbeat,
which only keeps the connection alive, and is not passed to raft.
"""

from __future__ import annotations

from typing import Final

from kvorum._member.peer.frame_decoder import UINT64, FrameDecoder, check_frame_size
from kvorum._member.raft import codec
from kvorum._member.raft.types import Message, MsgType

LINK_HEARTBEAT: Final = b"\x00\x00\x00\x00\x00\x00\x00\x02\x08\x08"
"""The length 2, then a message with these two bytes: field 1, the type, is 8. All other fields are
0."""

_LENGTH_PREFIX_BYTES: Final = 8
"""The size of the length that precedes a message."""


def encode_framed_message(message: Message) -> bytes:
    data = codec.encode_message(message)
    return UINT64.pack(len(data)) + data


class MessageEncoder:
    """Encodes a ``message`` stream. It has no state, because messages do not depend on each
    other."""

    def encode(self, message: Message, out: list[bytes]) -> int:
        """Append the message and its length to ``out``, and return their total size."""
        data = codec.encode_message(message)
        out += (UINT64.pack(len(data)), data)
        return _LENGTH_PREFIX_BYTES + len(data)


class MessageDecoder(FrameDecoder):
    """Decodes a ``message`` stream."""

    def _decode_messages(self, buf: bytes, messages: list[Message]) -> int:
        pos, size = 0, len(buf)
        while size - pos >= _LENGTH_PREFIX_BYTES:
            length = check_frame_size(UINT64.unpack_from(buf, pos)[0], self._limit)
            end = pos + _LENGTH_PREFIX_BYTES + length
            if end > size:
                self._needed_bytes = end - pos
                return pos
            message = codec.decode_message(buf, pos + _LENGTH_PREFIX_BYTES, end)
            # Link heartbeats have neither a sender nor a receiver.
            if message.type is not MsgType.HEARTBEAT or message.from_ or message.to:
                messages.append(message)
            pos = end
        self._needed_bytes = _LENGTH_PREFIX_BYTES
        return pos
