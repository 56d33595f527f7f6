"""The server side of WebSocket (RFC 6455), without I/O.

wsproto encodes and decodes the frames. This module joins them into messages itself, because etcd
accepts text messages that are not valid UTF-8, and because wsproto has no size limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from wsproto.frame_protocol import CloseReason, FrameDecoder, FrameProtocol, Opcode, ParseFailed
from wsproto.utilities import generate_accept_token

CLOSE_NORMAL: Final = CloseReason.NORMAL_CLOSURE

_CHUNK_BYTES: Final = 64 * 1024
"""How many bytes to decode at a time. Unmasking 8 MB at once would block the event loop."""

_SINGLE_FRAME_ENCODER: Final = FrameProtocol(client=False, extensions=[])
"""Shared by all connections, because an encoder only has state within a fragmented message."""


def compute_websocket_accept(key: str) -> str:
    """Return the value of the header Sec-WebSocket-Accept for a client's key (section 4.2.2)."""
    return generate_accept_token(key.encode("latin-1")).decode()


def encode_text_frames(texts: Iterator[str]) -> Iterator[bytes]:
    """Yield the frames of one text message whose text arrives in pieces (section 5.4). For an empty
    piece, yield an empty value instead of a frame."""
    encoder, pending = _SINGLE_FRAME_ENCODER, ""
    for text in texts:
        if not text:
            yield b""
            continue
        if pending:
            if encoder is _SINGLE_FRAME_ENCODER:
                encoder = FrameProtocol(client=False, extensions=[])
            yield bytes(encoder.send_data(pending, fin=False))
        # wsproto cannot encode lone surrogates.
        pending = text if text.isascii() else text.encode("utf-8", "replace").decode()
    yield bytes(encoder.send_data(pending))


def encode_close_frame(code: int | None) -> bytes:
    return bytes(_SINGLE_FRAME_ENCODER.close(code))


class WebSocketReader:
    """Reads a client's frames one by one, with messages of up to ``max_bytes`` bytes. Once
    ``closed`` is set, nothing more is read."""

    def __init__(self, max_bytes: int) -> None:
        self.message: bytes | None = None
        """The message that the last frame completed, if any."""
        self.reply = b""
        """What to send to the client in response to the last frame, such as a pong."""
        self.closed = False
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._decoder = FrameDecoder(client=False)
        self._message = bytearray()
        self._expects_continuation = False

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that wait for the end of a frame or a message."""
        return len(self._buffer) + len(self._decoder.buffer) + len(self._message)

    def feed(self, data: bytes) -> None:
        if not self.closed:
            self._buffer += data

    def step(self) -> bool:
        """Process the next frame, or a piece of a long one. Return False if more data is needed."""
        self.message, self.reply = None, b""
        if self.closed:
            return False
        try:
            return self._read_frame()
        except ParseFailed as error:
            self._close(error.code)
            return True

    def _close(self, code: int | None) -> None:
        self.closed = True
        self.reply = encode_close_frame(code)
        self._buffer.clear()

    def _read_frame(self) -> bool:
        decoder = self._decoder
        if self._buffer and len(decoder.buffer) < _CHUNK_BYTES:
            decoder.receive_bytes(bytes(self._buffer[:_CHUNK_BYTES]))
            del self._buffer[:_CHUNK_BYTES]
        frame = decoder.process_buffer()
        self._check_message_size(len(frame.payload) if frame else 0)
        if frame is None:
            return False
        payload = frame.payload
        assert isinstance(payload, bytes)
        if frame.opcode is Opcode.CLOSE:  # echo the client's status code (section 5.5.1)
            self._close(int.from_bytes(payload[:2], "big") if len(payload) >= 2 else None)
        elif frame.opcode is Opcode.PING:
            self.reply = bytes(_SINGLE_FRAME_ENCODER.pong(payload))
        elif frame.opcode is not Opcode.PONG:
            is_last = frame.frame_finished and frame.message_finished
            self._add_fragment(frame.opcode, payload, is_last)
        return True

    def _check_message_size(self, new_bytes: int) -> None:
        """Reject an oversized message as soon as a frame header announces it."""
        header = self._decoder.header
        missing_bytes = header.payload_len - self._decoder.payload_consumed if header else 0
        if len(self._message) + new_bytes + missing_bytes > self._max_bytes:
            raise ParseFailed("the message is too large", CloseReason.MESSAGE_TOO_BIG)

    def _add_fragment(self, opcode: Opcode, payload: bytes, is_last: bool) -> None:
        if self._expects_continuation != (opcode is Opcode.CONTINUATION):
            raise ParseFailed(f"unexpected {opcode.name} frame")
        self._expects_continuation = not is_last
        self._message += payload
        if is_last:
            self.message = bytes(self._message)
            self._message.clear()
