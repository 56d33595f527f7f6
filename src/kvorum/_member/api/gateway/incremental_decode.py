"""Read messages from a client's JSON, in steps if it is long.

A few megabytes of JSON can contain a million values, even if no method has fields for them.
`jsonpb` reads a short text at once. In a longer one, objects and lists are read value by value, and
`JsonMessageDecoder.decode_next` returns after a number of values, so that other clients can be
served.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any, Final, NamedTuple

from google.protobuf.message import EncodeError, Message

from kvorum._common import errors
from kvorum._member.api.gateway.jsonpb import (
    END_OF_INPUT,
    JsonError,
    JsonFieldCodec,
    MessageTooLargeError,
    append_repeated_value,
    fill_message,
    get_fields_by_name,
    make_invalid_value_error,
    mark_field_seen,
    raw_decode_json,
    read_json_value,
    set_field,
    skip_whitespace,
)

MAX_SHORT_TEXT_CHARS: Final = 8 * 1024
"""Maximum length of a short text, in characters. It has at most a few thousand values."""
VALUES_PER_STEP: Final = 500
"""Number of values of a long text to read before other clients are served. This takes less than a
millisecond."""
MAX_MESSAGES_PER_OP: Final = 5
"""Number of messages that a request may contain for each operation of the largest transaction. An
operation has two, and there may be as many compares."""
STRING_CHUNK_CHARS: Final = 64 * 1024
"""Characters of a long text to read at once. With escapes, this takes half a millisecond."""
MAX_VALUES_PER_OP: Final = 50
"""Number of values that a request may contain per operation, including names and unknown fields."""
MAX_DEPTH: Final = 400
"""Maximum nesting depth of objects and lists in a long text. It is slightly more than needed for
transactions that are nested 128 times, which is etcd's default limit."""


class RequestLimits(NamedTuple):
    """The limits of a request: the size of its message and of its JSON, and the number of
    operations in its transaction (see `get_max_txn_steps`)."""

    message_bytes: int
    json_bytes: int
    txn_ops: int


def estimate_decode_memory(body: bytes) -> int:
    """Return the memory needed to decode a body, in bytes. A single emoji makes every character of
    a string take four bytes, and such a string is copied more often."""
    if len(body) <= MAX_SHORT_TEXT_CHARS:
        return 0
    return len(body) * (2 if body.isascii() else 16)


class JsonMessageDecoder:
    """Reads consecutive messages of one type from a text."""

    def __init__(self, message_type: type[Message], body: bytes, limits: RequestLimits) -> None:
        """Raises JsonError if the bytes are not UTF-8."""
        self._limits = limits
        self.ended = False
        """Whether the text has no more messages. Where one message is expected, an empty text means
        an empty message."""
        self._message_type = message_type
        self._offset = 0
        # How many more values the current message may have.
        self._values_left = 0
        self._message: Message | None = None
        self._parser: _IncrementalJsonParser | None = None
        self._steps: Iterator[None] | None = None
        try:
            self._text = body.decode()
        except UnicodeDecodeError as error:
            raise JsonError(f"invalid UTF-8: {error}") from None
        self.memory_bytes = estimate_decode_memory(body)

    def decode_next(self) -> bytes | None:
        """Return the next message, encoded. Return None if another call is needed to complete it,
        or if ``ended`` is set.

        Raises JsonError if the text is not valid JSON or does not match the message type,
        `MessageTooLargeError` if the message exceeds the size limit of requests, and TooManyOps if
        it has more parts than any method accepts.
        """
        if self._steps is None:
            if len(self._text) - self._offset > MAX_SHORT_TEXT_CHARS:
                # Leading whitespace does not make a short message long.
                self._offset = skip_whitespace(self._text, self._offset)
            opening = self._text[self._offset : self._offset + 1]
            if len(self._text) - self._offset <= MAX_SHORT_TEXT_CHARS or opening not in ("{", "["):
                return self._decode_short_message()
            self._message = self._message_type()
            if opening == "[":
                # This raises the error for a list in place of a message.
                fill_message(self._message, [])
            self._values_left = self._limits.txn_ops * MAX_VALUES_PER_OP
            self._parser = _IncrementalJsonParser(
                self._text, self._offset, self._limits.txn_ops * MAX_MESSAGES_PER_OP
            )
            self._steps = self._parser.read_object(self._message)
        assert self._parser is not None
        assert self._message is not None
        self._parser.step_budget = VALUES_PER_STEP
        # This runs one step, because the body of the loop always returns or raises. It is skipped
        # if the message is complete.
        for _ in self._steps:
            self._values_left -= VALUES_PER_STEP - self._parser.step_budget
            if self._values_left <= 0:
                raise JsonError(f"more than {self._limits.txn_ops * MAX_VALUES_PER_OP} values")
            return None
        message, self._steps = self._message, None
        self._offset = self._parser.offset
        return self._serialize_message(message)

    def _decode_short_message(self) -> bytes | None:
        value, self._offset = read_json_value(self._text, self._offset)
        if value is END_OF_INPUT:
            self.ended = True
            return None
        message = self._message_type()
        fill_message(message, value)
        return self._serialize_message(message)

    def _serialize_message(self, message: Message) -> bytes:
        """Encode a message. Raises JsonError if a string has an unpaired surrogate."""
        try:
            encoded = message.SerializeToString()
        except EncodeError as error:
            raise JsonError(str(error)) from None
        if len(encoded) > self._limits.message_bytes:
            raise MessageTooLargeError(len(encoded), self._limits.message_bytes)
        return encoded


def _strip_incomplete_escape(text: str) -> str:
    """Return the text without its last escape if that may be incomplete."""
    last = text.rfind("\\", len(text) - len("\\u0000"))
    if last < 0:
        return text
    # In a run of backslashes, every second one is escaped by the one before it.
    prefix = text[: last + 1]
    backslashes = len(prefix) - len(prefix.rstrip("\\"))
    return text[:last] if backslashes % 2 else text


def _join_string_chunks(parts: list[str]) -> str:
    """Join the parts of a string. Splitting it may have separated surrogate pairs."""
    text = "".join(parts)
    if text.isascii():
        return text
    try:
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise JsonError("unpaired surrogate in an escape") from None


class _IncrementalJsonParser:
    """Reads nested objects and lists, and leaves scalars to `jsonpb`. ``offset`` is the position
    in the text. ``step_budget`` is the number of values until the next pause, for which the reader
    yields."""

    def __init__(self, text: str, offset: int, max_messages: int) -> None:
        self.offset = offset
        self.step_budget = 0
        self._json = text
        self._depth = 0
        # How many more messages are allowed.
        self._messages_left = max_messages

    def read_object(self, message: Message | None) -> Iterator[None]:
        """Read an object into a message, or skip it if ``message`` is None."""
        self._enter_container(is_known=message is not None)
        fields: dict[str, JsonFieldCodec] = {}
        if message is not None:
            fields = get_fields_by_name(message)
            self._messages_left -= 1
            if self._messages_left < 0:
                raise errors.TooManyOps
        seen: set[object] = set()
        has_more = self._has_first_item("}")
        while has_more:
            name = self._read_field_name()
            field = fields.get(name)
            opening = self._peek()
            if opening in ("{", "["):
                if field is not None:
                    assert message is not None
                    # The field is recorded before its value is read, because a duplicate field is
                    # always an error.
                    mark_field_seen(seen, field, name, ())
                    yield from self._read_into_field(message, field, name)
                elif opening == "{":
                    yield from self.read_object(None)
                else:
                    yield from self._read_list(None, None, name)
            else:
                value = (yield from self._read_string()) if opening == '"' else self._read_scalar()
                if field is not None and mark_field_seen(seen, field, name, value):
                    assert message is not None
                    set_field(message, field, name, value)
            if self.step_budget <= 0:
                yield
            has_more = self._has_next_item("}")
        self._depth -= 1

    def _read_into_field(
        self, message: Message, field: JsonFieldCodec, name: str
    ) -> Iterator[None]:
        """Read an object or a list into a field."""
        if self._peek() == "[":
            if not field.repeated:
                raise make_invalid_value_error(name, [])
            yield from self._read_list(getattr(message, field.name), field, name)
            return
        if field.repeated or field.read is not None:
            raise make_invalid_value_error(name, ())
        submessage = getattr(message, field.name)
        submessage.SetInParent()
        yield from self.read_object(submessage)

    def _read_list(self, target: Any, field: JsonFieldCodec | None, name: str) -> Iterator[None]:
        """Read a list into a repeated field, or skip it if ``field`` is None."""
        self._enter_container(is_known=field is not None)
        has_more = self._has_first_item("]")
        while has_more:
            opening = self._peek()
            if opening not in ("{", "["):
                value = (yield from self._read_string()) if opening == '"' else self._read_scalar()
                if field is not None:
                    self._append_value(target, field, name, value)
            elif field is None:
                yield from (
                    self.read_object(None) if opening == "{" else self._read_list(None, None, name)
                )
            elif opening == "[" or field.read is not None:
                raise make_invalid_value_error(name, [] if opening == "[" else ())
            else:
                yield from self.read_object(target.add())
            if self.step_budget <= 0:
                yield
            has_more = self._has_next_item("]")
        self._depth -= 1

    def _append_value(self, target: Any, field: JsonFieldCodec, name: str, value: Any) -> None:
        try:
            append_repeated_value(target, field, value)
        except JsonError:
            raise
        except (ValueError, ArithmeticError):
            raise make_invalid_value_error(name, [value]) from None

    # Tokenizing

    def _enter_container(self, *, is_known: bool) -> None:
        self.offset += 1
        self.step_budget -= 1
        self._depth += 1
        if self._depth > MAX_DEPTH:
            # Among all messages, only transactions can be nested this deeply.
            raise errors.TooManyOps if is_known else JsonError("exceeded max depth")

    def _peek(self) -> str:
        """Return the next character that is not whitespace, or an empty string at the end."""
        char = self._json[self.offset : self.offset + 1]
        if char > " ":
            return char
        self.offset = skip_whitespace(self._json, self.offset)
        return self._json[self.offset : self.offset + 1]

    def _read_scalar(self) -> Any:
        """Read a value that is neither an object nor a list."""
        self.step_budget -= 1
        value, self.offset = read_json_value(self._json, self.offset)
        if value is END_OF_INPUT:
            raise JsonError("unexpected end")
        return value

    def _read_string(self) -> Generator[None, None, Any]:
        """Read a string, which may have many megabytes."""
        end = self._json.find('"', self.offset + 1, self.offset + STRING_CHUNK_CHARS)
        if end >= 0 and self._json[end - 1] != "\\":
            return self._read_scalar()
        self.step_budget -= 1
        parts: list[str] = []
        offset = self.offset + 1
        while True:
            part = self._json[offset : offset + STRING_CHUNK_CHARS]
            if offset + STRING_CHUNK_CHARS < len(self._json):
                part = _strip_incomplete_escape(part)
            value, end = raw_decode_json(f'"{part}"', 0)
            parts.append(value)
            if end < len(part) + 2:
                break
            offset += len(part)
            if offset >= len(self._json):
                raise JsonError("unexpected end")
            yield
        self.offset = offset + end - 1
        return _join_string_chunks(parts)

    def _has_first_item(self, closing: str) -> bool:
        """Whether the object or list that was just entered has any content."""
        if self._peek() != closing:
            return True
        self.offset += 1
        return False

    def _has_next_item(self, closing: str) -> bool:
        """Whether another value follows the one that was just read."""
        char = self._peek()
        if char not in (",", closing) or not char:
            raise JsonError(f"expecting ',' or '{closing}': char {self.offset}")
        self.offset += 1
        return char == ","

    def _read_field_name(self) -> str:
        if self._peek() != '"':
            raise JsonError(f"expecting a name in double quotes: char {self.offset}")
        name = str(self._read_scalar())
        if self._peek() != ":":
            raise JsonError(f"expecting ':': char {self.offset}")
        self.offset += 1
        return name
