"""Reads the JSON and YAML files of ``import``, which `kvorum._cli.framework.key_export` writes.

Errors name lines and keys, but never show values, which may be secret.

No release so far writes a version into these files. One that changes their format starts them with
``kvorum-format`` and a number without quotes, which no valid file has today.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Iterator
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum._cli.framework.errors import EXIT_BAD_INPUT, CommandError
from kvorum._common.stdio import escape_for_terminal
from kvorum._common.stored_formats import EXPORT, describe_later
from kvorum._common.types import KeyValuePair

if TYPE_CHECKING:
    import yaml

_MAX_KEY_CHARS: Final = 100
"""Maximum number of characters that an error shows of a key."""
_NOT_A_MAPPING: Final = "the file must contain one JSON or YAML mapping of keys to values"
_NESTED: Final = "values cannot be nested. Use keys such as a/b, or put the value in quotes"
_JSON_MISTAKES: Final = {
    "": "the file ends too early",
    "}": "unexpected }. Look for a comma after the last value",
    **dict.fromkeys("/#", "comments are not allowed"),
    **dict.fromkeys("'\u2018\u201c\u201e", "strings need straight double quotes"),
}
"""The cause of an error, by the character at which the parser has stopped."""
_YAML_TAG_PREFIX: Final = "tag:yaml.org,2002:"
_VERSION: Final = re.compile(r'[\s{]*"?kvorum-format"?: *([0-9]{1,9})\b')


class _Item(NamedTuple):
    key: bytes
    value: bytes
    line: int = 0
    """0 if it is unknown."""


class _JsonObject(list[tuple[str, object]]):
    """The members of a JSON object. A dict would hide duplicate keys."""


def parse_import_file(data: bytes, name: str = "", prefix: bytes = b"") -> list[KeyValuePair]:
    """Return the keys of a file, each with ``prefix``, and their values. Raises `CommandError`."""
    text = _decode(data)
    if (version := _VERSION.match(text)) and int(version[1]) > EXPORT.version:
        raise _make_error(describe_later("the file"))
    pairs: dict[bytes, bytes] = {}
    for key, value, line in _read_items(text, PurePath(name).suffix.lower()):
        if not prefix + key:
            raise _make_error(
                "a key is empty. If it was exported with --relative, add --prefix", line
            )
        if prefix + key in pairs:
            raise _make_error(f"the key {describe_key(key)} appears twice", line)
        pairs[prefix + key] = value
    return list(pairs.items())


def describe_key(key: bytes | str) -> str:
    """Return a key in quotes, short enough for an error message."""
    text = escape_for_terminal(key)
    return f'"{text}"' if len(text) <= _MAX_KEY_CHARS else f'"{text[:_MAX_KEY_CHARS]}..."'


def _make_error(text: str, line: int = 0) -> CommandError:
    return CommandError(f"line {line}: {text}" if line else text, EXIT_BAD_INPUT)


def _decode(data: bytes) -> str:
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        text = f"the file is not valid {error.encoding.upper()}. Save it as UTF-8"
        raise _make_error(text, line) from None


def _read_items(text: str, extension: str) -> Iterator[_Item]:
    """Choose the format before parsing, because YAML accepts most mistakes in JSON, and gives them
    another meaning."""
    if extension in (".yaml", ".yml"):
        return _read_yaml(text, allows_braces=True)
    if extension == ".json" or text.lstrip().startswith(("{", "[")):
        return _read_json(text)
    return _read_yaml(text, allows_braces=False)


def _decode_base64(text: str, subject: str, line: int = 0) -> bytes:
    try:
        return b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise _make_error(f"{subject} is not valid base64", line) from None


def _encode(text: str, subject: str, line: int = 0, errors: str = "strict") -> bytes:
    try:
        return text.encode("utf-8", errors)
    except UnicodeEncodeError:
        raise _make_error(f"{subject} has half of a surrogate pair", line) from None


# --- JSON ---------------------------------------------------------------------------------------


def _read_json(text: str) -> Iterator[_Item]:
    try:
        # Numbers are refused later. Unlike int, float accepts any number of digits.
        content = json.loads(text, object_pairs_hook=_JsonObject, parse_int=float)
    except json.JSONDecodeError as error:
        found = text[error.pos : error.pos + 1]
        cause = _JSON_MISTAKES.get(found, error.msg.removesuffix(" at"))
        raise _make_error(f"invalid JSON in column {error.colno}: {cause}", error.lineno) from None
    except RecursionError:
        raise _make_error(_NESTED) from None
    if not isinstance(content, _JsonObject):
        raise _make_error(_NOT_A_MAPPING)
    for key, value in content:
        name = describe_key(key)
        # Keys that are not UTF-8 have surrogate escapes: see `decode_lossless`.
        raw_key = _encode(key, f"the key {name}", errors="surrogateescape")
        yield _Item(raw_key, _convert_json_value(value, f"the value of {name}"))


def _convert_json_value(value: object, subject: str) -> bytes:
    match value:
        case str():
            return _encode(value, subject)
        case _JsonObject([("base64", str(text))]):
            return _decode_base64(text, subject)
        case list():
            raise _make_error(f"{subject} is not a string: {_NESTED}")
    raise _make_error(f"{subject} is not a string. Put it in quotes")


# --- YAML ---------------------------------------------------------------------------------------


def _read_yaml(text: str, *, allows_braces: bool) -> Iterator[_Item]:
    import yaml

    if (position := text.find("\x85")) >= 0 and not _has_exported_next_lines(text):
        problem = r"YAML reads the character U+0085 as a line break. Write \N in double quotes"
        raise _make_error(problem, text.count("\n", 0, position) + 1)
    try:
        yield from _YamlReader(text).read_items(allows_braces=allows_braces)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 0
        raise _make_error(f"invalid YAML: {error.problem}", line) from None
    except yaml.reader.ReaderError as error:
        problem = f"invalid YAML at offset {error.position}: {error.reason}"
        raise _make_error(problem) from None


def _has_exported_next_lines(text: str) -> bool:
    """Whether each U+0085 is as earlier releases have exported it, which is like a line break with
    indentation, and nothing in the file can represent U+2028."""
    return not re.search(r"\x85(?![\x85\n]*  [^ ])|\u2028|\\L|\\(u|U0000)2028", text)


class _YamlReader:
    """Reads a flat mapping from the parser's events. Loading the document instead would recurse
    into nested values, expand aliases, and drop duplicate keys."""

    def __init__(self, text: str) -> None:
        import yaml

        # YAML would turn U+0085 into a space. It treats U+2028 the same way, but preserves it.
        self._has_next_lines, text = "\x85" in text, text.replace("\x85", "\u2028")
        # The parser in C is much faster, but not every build of PyYAML has it.
        self._parser: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)(text)
        self._anchors: dict[str, bytes] = {}

    def read_items(self, *, allows_braces: bool) -> Iterator[_Item]:
        import yaml

        for expected in (yaml.StreamStartEvent, yaml.DocumentStartEvent):
            self._expect(expected)
        start = self._expect(yaml.MappingStartEvent)
        if start.flow_style and not allows_braces:
            raise _make_error(
                "invalid JSON: there is text before the first brace", _get_line(start)
            )
        while not isinstance(event := self._parser.get_event(), yaml.MappingEndEvent):
            key = self._convert_scalar(event, "the key")
            subject = f"the value of {describe_key(key)}"
            value = self._convert_scalar(self._parser.get_event(), subject)
            yield _Item(key, value, _get_line(event))
        for expected_end in (yaml.DocumentEndEvent, yaml.StreamEndEvent):
            self._expect(expected_end)

    def _expect(self, kind: type[yaml.Event]) -> Any:
        event = self._parser.get_event()
        if not isinstance(event, kind):
            raise _make_error(_NOT_A_MAPPING, _get_line(event))
        return event

    def _convert_scalar(self, event: Any, subject: str) -> bytes:
        import yaml

        line = _get_line(event)
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _make_error(f"{subject} starts with *. Put it in quotes", line)
            return self._anchors[event.anchor]
        if not isinstance(event, yaml.ScalarEvent):
            raise _make_error(f"{subject} is not a string: {_NESTED}", line)
        tag = event.tag or self._parser.resolve(yaml.ScalarNode, event.value, event.implicit)
        if tag == f"{_YAML_TAG_PREFIX}binary":
            data = _decode_base64(event.value, subject, line)
        elif tag == f"{_YAML_TAG_PREFIX}str":
            text = event.value.replace("\u2028", "\x85") if self._has_next_lines else event.value
            data = _encode(text, subject, line)
        else:
            # For other programs, `no` means false, and `010` means 8.
            raise _make_error(f"YAML does not read {subject} as a string. Put it in quotes", line)
        if event.anchor:
            self._anchors[event.anchor] = data
        return data


def _get_line(event: Any) -> int:
    return int(event.start_mark.line) + 1
