"""Read messages from a client's JSON, in steps if it is long.

A few megabytes of JSON can contain a million values, even if no method has fields for them.
`jsonpb` reads a short text at once. In a longer one, objects and lists are read value by value, and
`Messages.next` returns after a number of values, so that other clients can be served.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any, Final, NamedTuple

from google.protobuf.message import EncodeError, Message

from kvorum.common import errors
from kvorum.member.api.gateway.jsonpb import (
    END,
    JsonError,
    JsonField,
    TooLarge,
    append,
    claim,
    decoded,
    fill,
    invalid,
    names_of,
    put,
    read_first,
    skip_space,
)

AT_ONCE: Final = 8 * 1024
"""Maximum length of a short text, in characters. It has at most a few thousand values."""
PIECE: Final = 500
"""Number of values of a long text to read before other clients are served. This takes less than a
millisecond."""
MESSAGES_PER_STEP: Final = 5
"""Number of messages that a request may contain for each step of the largest transaction. An
operation has two, and there may be as many compares."""
TEXT: Final = 64 * 1024
"""Characters of a long text to read at once. With escapes, this takes half a millisecond."""
VALUES_PER_STEP: Final = 50
"""Number of values that a request may contain for each step, including names and unknown fields."""
MAX_DEPTH: Final = 400
"""Maximum nesting depth of objects and lists in a long text. It is slightly more than needed for
transactions that are nested 128 times, which is etcd's default limit."""


class Largest(NamedTuple):
    """The limits of a request: the bytes of its message and of its ``text``, and the ``steps`` of
    its transaction (see `refusals.most_steps`)."""

    size: int
    text: int
    steps: int


def memory_for(body: bytes) -> int:
    """Return the bytes that reading a body needs for its text and the values in it. A single emoji
    makes every character of a text take four bytes, and such a string is
    copied more often."""
    if len(body) <= AT_ONCE:
        return 0
    return len(body) * (2 if body.isascii() else 16)


class Messages:
    """Reads consecutive messages of one type from a text."""

    def __init__(self, kind: type[Message], body: bytes, largest: Largest) -> None:
        """Raises JsonError if the bytes are not UTF-8."""
        self._largest = largest
        self.ended = False
        """Whether the text has no more messages. Where one message is expected, an empty text means
        an empty message."""
        self._kind = kind
        self._at = 0
        # How many more values the current message may have.
        self._left = 0
        self._message: Message | None = None
        self._reader: _Reader | None = None
        self._steps: Iterator[None] | None = None
        try:
            self._text = body.decode()
        except UnicodeDecodeError as error:
            raise JsonError(f"invalid UTF-8: {error}") from None
        self.memory = memory_for(body)

    def next(self) -> bytes | None:
        """Return the next message, encoded. Return None if another call is needed to complete it,
        or if ``ended`` is set.

        Raises JsonError if the text is not valid JSON or does not match the message type,
        `TooLarge` if the message exceeds the size limit of requests, and TooManyOps if it has more
        parts than any method accepts.
        """
        if self._steps is None:
            if len(self._text) - self._at > AT_ONCE:
                # Leading whitespace does not make a short message long.
                self._at = skip_space(self._text, self._at)
            opening = self._text[self._at : self._at + 1]
            if len(self._text) - self._at <= AT_ONCE or opening not in ("{", "["):
                return self._next_short()
            self._message = self._kind()
            if opening == "[":
                # This raises the error for a list in place of a message.
                fill(self._message, [])
            self._left = self._largest.steps * VALUES_PER_STEP
            self._reader = _Reader(self._text, self._at, self._largest.steps * MESSAGES_PER_STEP)
            self._steps = self._reader.read(self._message)
        assert self._reader is not None
        assert self._message is not None
        self._reader.left = PIECE
        # This runs one step, because the body of the loop always returns or raises. It is skipped
        # if the message is complete.
        for _ in self._steps:
            self._left -= PIECE - self._reader.left
            if self._left <= 0:
                raise JsonError(f"more than {self._largest.steps * VALUES_PER_STEP} values")
            return None
        message, self._steps = self._message, None
        self._at = self._reader.at
        return self._encoded(message)

    def _next_short(self) -> bytes | None:
        value, self._at = read_first(self._text, self._at)
        if value is END:
            self.ended = True
            return None
        message = self._kind()
        fill(message, value)
        return self._encoded(message)

    def _encoded(self, message: Message) -> bytes:
        """Encode a message. Raises JsonError if a string has an unpaired surrogate."""
        try:
            encoded = message.SerializeToString()
        except EncodeError as error:
            raise JsonError(str(error)) from None
        if len(encoded) > self._largest.size:
            raise TooLarge(len(encoded), self._largest.size)
        return encoded


def _without_open_escape(text: str) -> str:
    """Return the text without its last escape if that may be incomplete."""
    last = text.rfind("\\", len(text) - len("\\u0000"))
    if last < 0:
        return text
    # In a row of backslashes, every second one is escaped by the one before it.
    before = text[: last + 1]
    in_a_row = len(before) - len(before.rstrip("\\"))
    return text[:last] if in_a_row % 2 else text


def _joined(parts: list[str]) -> str:
    """Join the parts of a string. The cuts may have separated surrogate pairs."""
    text = "".join(parts)
    if text.isascii():
        return text
    try:
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise JsonError("unpaired surrogate in an escape") from None


class _Reader:
    """Reads nested objects and lists, and leaves plain values to `jsonpb`. ``at`` is the position
    in the text. ``left`` is the number of values until the next pause, for which the reader
    yields."""

    def __init__(self, text: str, at: int, messages: int) -> None:
        self.at = at
        self.left = 0
        self._json = text
        self._depth = 0
        # How many more messages are allowed.
        self._messages = messages

    def read(self, message: Message | None) -> Iterator[None]:
        """Read an object into a message, or skip it if ``message`` is None."""
        self._enter(is_known=message is not None)
        names: dict[str, JsonField] = {}
        if message is not None:
            names = names_of(message)
            self._messages -= 1
            if self._messages < 0:
                raise errors.TooManyOps
        seen: set[object] = set()
        more = self._begins("}")
        while more:
            name = self._name()
            field = names.get(name)
            opening = self._peek()
            if opening in ("{", "["):
                if field is not None:
                    assert message is not None
                    # The field is recorded before its value is read, because a duplicate field is
                    # always an error.
                    claim(seen, field, name, ())
                    yield from self._into(message, field, name)
                elif opening == "{":
                    yield from self.read(None)
                else:
                    yield from self._list(None, None, name)
            else:
                value = (yield from self._text()) if opening == '"' else self._plain()
                if field is not None and claim(seen, field, name, value):
                    assert message is not None
                    put(message, field, name, value)
            if self.left <= 0:
                yield
            more = self._goes_on("}")
        self._depth -= 1

    def _into(self, message: Message, field: JsonField, name: str) -> Iterator[None]:
        """Read an object or a list into a field."""
        if self._peek() == "[":
            if not field.repeated:
                raise invalid(name, [])
            yield from self._list(getattr(message, field.name), field, name)
            return
        if field.repeated or field.read is not None:
            raise invalid(name, ())
        part = getattr(message, field.name)
        part.SetInParent()
        yield from self.read(part)

    def _list(self, target: Any, field: JsonField | None, name: str) -> Iterator[None]:
        """Read a list into a repeated field, or skip it if ``field`` is None."""
        self._enter(is_known=field is not None)
        more = self._begins("]")
        while more:
            opening = self._peek()
            if opening not in ("{", "["):
                value = (yield from self._text()) if opening == '"' else self._plain()
                if field is not None:
                    self._append(target, field, name, value)
            elif field is None:
                yield from self.read(None) if opening == "{" else self._list(None, None, name)
            elif opening == "[" or field.read is not None:
                raise invalid(name, [] if opening == "[" else ())
            else:
                yield from self.read(target.add())
            if self.left <= 0:
                yield
            more = self._goes_on("]")
        self._depth -= 1

    def _append(self, target: Any, field: JsonField, name: str, value: Any) -> None:
        try:
            append(target, field, value)
        except JsonError:
            raise
        except (ValueError, ArithmeticError):
            raise invalid(name, [value]) from None

    # The text

    def _enter(self, *, is_known: bool) -> None:
        self.at += 1
        self.left -= 1
        self._depth += 1
        if self._depth > MAX_DEPTH:
            # Among all messages, only transactions can be nested this deeply.
            raise errors.TooManyOps if is_known else JsonError("exceeded max depth")

    def _peek(self) -> str:
        """Return the next character that is not whitespace, or an empty text at the end."""
        found = self._json[self.at : self.at + 1]
        if found > " ":
            return found
        self.at = skip_space(self._json, self.at)
        return self._json[self.at : self.at + 1]

    def _plain(self) -> Any:
        """Read a value that is neither an object nor a list."""
        self.left -= 1
        value, self.at = read_first(self._json, self.at)
        if value is END:
            raise JsonError("unexpected end")
        return value

    def _text(self) -> Generator[None, None, Any]:
        """Read a string, which may have many megabytes."""
        end = self._json.find('"', self.at + 1, self.at + TEXT)
        if end >= 0 and self._json[end - 1] != "\\":
            return self._plain()
        self.left -= 1
        parts: list[str] = []
        at = self.at + 1
        while True:
            part = self._json[at : at + TEXT]
            if at + TEXT < len(self._json):
                part = _without_open_escape(part)
            value, end = decoded(f'"{part}"', 0)
            parts.append(value)
            if end < len(part) + 2:
                break
            at += len(part)
            if at >= len(self._json):
                raise JsonError("unexpected end")
            yield
        self.at = at + end - 1
        return _joined(parts)

    def _begins(self, closing: str) -> bool:
        """Whether the object or list that was just entered has any content."""
        if self._peek() != closing:
            return True
        self.at += 1
        return False

    def _goes_on(self, closing: str) -> bool:
        """Whether another value follows the one that was just read."""
        found = self._peek()
        if found not in (",", closing) or not found:
            raise JsonError(f"expecting ',' or '{closing}': char {self.at}")
        self.at += 1
        return found == ","

    def _name(self) -> str:
        if self._peek() != '"':
            raise JsonError(f"expecting a name in double quotes: char {self.at}")
        name = str(self._plain())
        if self._peek() != ":":
            raise JsonError(f"expecting ':': char {self.at}")
        self.at += 1
        return name
