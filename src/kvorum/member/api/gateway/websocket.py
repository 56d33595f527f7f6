"""Implement the server side of WebSocket (RFC 6455) without I/O: bytes go in, messages and replies
come out."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from typing import Final

_HANDSHAKE_GUID: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # section 1.3
_CONTINUATION, _TEXT, _BINARY, _CLOSE, _PING, _PONG = 0, 1, 2, 8, 9, 10
_FIN_BIT: Final = 0x80
_MASK_BIT: Final = 0x80
_MAX_CONTROL_PAYLOAD_BYTES: Final = 125
_CHUNK_BYTES: Final = 64 * 1024
"""Bytes of a frame's payload to process at a time, which takes half a millisecond. Unmasking a
frame of 8 MB at once blocked the event loop for 60 ms."""

CLOSE_NORMAL: Final = 1000
CLOSE_PROTOCOL_ERROR: Final = 1002
CLOSE_TOO_LARGE: Final = 1009


def compute_websocket_accept(key: str) -> str:
    """Return the value of Sec-WebSocket-Accept, which proves that the server has understood the
    opening handshake (section 4.2.2)."""
    return base64.b64encode(hashlib.sha1(key.encode("latin-1") + _HANDSHAKE_GUID).digest()).decode()


def encode_websocket_frame(opcode: int, payload: bytes, final: int = _FIN_BIT) -> bytes:
    """Return a complete frame from the server. Only clients mask their frames."""
    size = len(payload)
    if size < 126:
        return bytes((final | opcode, size)) + payload
    if size < 1 << 16:
        return bytes((final | opcode, 126)) + size.to_bytes(2, "big") + payload
    return bytes((final | opcode, 127)) + size.to_bytes(8, "big") + payload


def encode_text_frames(texts: Iterator[str]) -> Iterator[bytes]:
    """Yield the frames of one text message whose text arrives in pieces (section 5.4). For an empty
    piece, yield an empty value instead of a frame."""
    opcode, pending = _TEXT, ""
    for text in texts:
        if not text:
            yield b""
            continue
        if pending:
            yield encode_websocket_frame(opcode, pending.encode("utf-8", "replace"), final=0)
            opcode = _CONTINUATION
        pending = text
    yield encode_websocket_frame(opcode, pending.encode("utf-8", "replace"))


def encode_close_frame(code: int) -> bytes:
    return encode_websocket_frame(_CLOSE, code.to_bytes(2, "big"))


class _WebSocketProtocolError(Exception):
    """Raised when the client violates the protocol. The argument is the status code to send in the
    close frame."""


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
        self._message = bytearray()
        # Whether a message has started and more of its frames must follow.
        self._expects_continuation = False
        # For the current frame of a message: the number of missing payload bytes, the mask for the
        # next four bytes, and whether this is the final frame.
        self._remaining = 0
        self._mask = b""
        self._is_final = False

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that wait for the end of a frame or a message."""
        return len(self._buffer) + len(self._message)

    def feed(self, data: bytes) -> None:
        if not self.closed:
            self._buffer += data

    def step(self) -> bool:
        """Process the next frame, or a piece of a long one. Return False if more data is needed."""
        self.message, self.reply = None, b""
        if self.closed:
            return False
        try:
            return self._read_payload_chunk() if self._remaining else self._read_frame()
        except _WebSocketProtocolError as error:
            self._close(encode_close_frame(error.args[0]))
            return True

    def _close(self, reply: bytes) -> None:
        self.closed = True
        self.reply = reply
        self._buffer.clear()

    def _read_frame(self) -> bool:
        """Process a complete control frame, or only the header of a data frame (section 5.2)."""
        buffer = self._buffer
        if len(buffer) < 2:
            return False
        first_byte, size, offset = buffer[0], buffer[1] & 0x7F, 2
        # No extension was negotiated, so the reserved bits must be 0. Frames from clients must be
        # masked (section 5.1).
        if first_byte & 0x70 or not buffer[1] & _MASK_BIT:
            raise _WebSocketProtocolError(CLOSE_PROTOCOL_ERROR)
        is_control = bool(first_byte & 0x08)
        if size > _MAX_CONTROL_PAYLOAD_BYTES:
            if is_control:
                raise _WebSocketProtocolError(CLOSE_PROTOCOL_ERROR)
            offset = 4 if size == 126 else 10
            if len(buffer) < offset:
                return False
            size = int.from_bytes(buffer[2:offset], "big")
        if size + len(self._message) > self._max_bytes:
            raise _WebSocketProtocolError(CLOSE_TOO_LARGE)
        end = offset + 4 + (size if is_control else 0)
        if len(buffer) < end:
            return False
        mask, payload = bytes(buffer[offset : offset + 4]), bytes(buffer[offset + 4 : end])
        del buffer[:end]
        if is_control:
            self._handle_control_frame(first_byte, _unmask_payload(payload, mask))
        else:
            self._start_data_frame(first_byte, size, mask)
        return True

    def _handle_control_frame(self, first_byte: int, payload: bytes) -> None:
        opcode = first_byte & 0x0F
        if not first_byte & _FIN_BIT or opcode not in (_CLOSE, _PING, _PONG):
            raise _WebSocketProtocolError(CLOSE_PROTOCOL_ERROR)
        if opcode == _CLOSE:
            # Echo the client's status code (section 5.5.1).
            self._close(encode_websocket_frame(_CLOSE, payload[:2]))
        elif opcode == _PING:
            self.reply = encode_websocket_frame(_PONG, payload)

    def _start_data_frame(self, first_byte: int, size: int, mask: bytes) -> None:
        """Start reading the payload of a data frame."""
        opcode = first_byte & 0x0F
        if opcode not in (_CONTINUATION, _TEXT, _BINARY) or self._expects_continuation != (
            opcode == _CONTINUATION
        ):
            raise _WebSocketProtocolError(CLOSE_PROTOCOL_ERROR)
        self._is_final = bool(first_byte & _FIN_BIT)
        self._expects_continuation = not self._is_final
        self._remaining, self._mask = size, mask
        if not size:
            self._end_frame()

    def _read_payload_chunk(self) -> bool:
        chunk = bytes(self._buffer[: min(self._remaining, _CHUNK_BYTES)])
        del self._buffer[: len(chunk)]
        self._message += _unmask_payload(chunk, self._mask)
        self._remaining -= len(chunk)
        # A piece may end within the four bytes of the mask. Rotate the mask for the next piece.
        shift = len(chunk) % 4
        self._mask = self._mask[shift:] + self._mask[:shift]
        if not self._remaining:
            self._end_frame()
        return bool(chunk)

    def _end_frame(self) -> None:
        if self._is_final:
            self.message = bytes(self._message)
            self._message.clear()


def _unmask_payload(payload: bytes, mask: bytes) -> bytes:
    """Apply the mask to each byte (section 5.3). XOR of two large integers processes all bytes at
    once."""
    size = len(payload)
    key = (mask * (size // 4 + 1))[:size]
    return (int.from_bytes(payload, "big") ^ int.from_bytes(key, "big")).to_bytes(size, "big")
