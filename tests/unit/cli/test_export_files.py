"""Tests that exported files are imported exactly, and that other files are never misread."""

from __future__ import annotations

import random
from typing import Any

import pytest
import yaml

from kvorum._cli.ctl.import_file import parse_import_file
from kvorum._cli.framework.errors import EXIT_BAD_INPUT, CommandError
from kvorum._cli.framework.key_export import export_key_values
from kvorum._wire.pb import mvccpb

WORDS = "no 010 1.10 2026-13-45 ~ null << = --- ... !!binary *a &a base64 \\u0041 {} [] - ? |"
CHARACTERS = " \t\n\r\0\x1b\x7f\x85\x9b\xa0\u2028\u2029\u202e\ufeff\ufffe\U0001f600é日'\"\\#:,%"
PIECES = [text.encode() for text in (*WORDS.split(), *CHARACTERS, ": ", " #", "\r\n", "long " * 30)]


@pytest.fixture(params=["C", "Python"])
def yaml_parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "Python":
        monkeypatch.delattr(yaml, "CSafeLoader", raising=False)


def make_bytes(rng: random.Random) -> bytes:
    if rng.random() < 0.1:
        return rng.randbytes(rng.randrange(100))
    any_character = chr(rng.randrange(0x110000)).encode("utf-8", "surrogatepass")
    return b"".join(rng.choices([*PIECES, any_character], k=rng.randrange(5)))


@pytest.mark.usefixtures("yaml_parser")
@pytest.mark.parametrize("file_format", ["json", "yaml"])
def test_any_keys_and_values_survive_export_and_import(
    file_format: str, seed: int, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(seed)
    invocation: Any = {"as": file_format, "relative": True, "leased": False}
    for _ in range(40):
        pairs = {b"p/" + make_bytes(rng): make_bytes(rng) for _ in range(rng.randrange(20))}
        exported = (mvccpb.KeyValue(key=key, value=value) for key, value in pairs.items())
        export_key_values(invocation, b"p/", exported)
        text = capsys.readouterr().out
        assert text.replace("\n", "").isprintable()
        saved = text.replace("\n", rng.choice(["\n", "\r\n"]))
        data = saved.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
        name = rng.choice(["-", f"keys.{file_format}"])
        assert dict(parse_import_file(data, name, b"p/")) == pairs


@pytest.mark.usefixtures("yaml_parser")
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("-", "# settings\n---\na: 'no'  # comment\n\nb: !!str no\n"),
        ("-", "a: &shared 'no'\nb: *shared\n"),
        ("-", '\n {"a": "no", "b": {"base64": "bm8="}}'),
        ("keys.yml", "{a: 'no', b: !!binary bm8=}"),
    ],
)
def test_handwritten_file_is_accepted(name: str, text: str) -> None:
    assert parse_import_file(text.encode(), name) == [(b"a", b"no"), (b"b", b"no")]


INVALID_FILES = {
    "backslash": (rb'{"dir": "C:\ProgramData\SECRET"}', "line 1: invalid JSON in column 12"),
    "comment inside": (b'{\n  // "old": "SECRET",\n  "new": "2"\n}', "column 3: comments are not"),
    "comment above": (b'# note\n{"dir": "C:\\app"}', "text before the first brace"),
    "curly quotes": ("{\u201ca\u201d: \u201cSECRET\u201d}".encode(), "straight double quotes"),
    "last comma": (b'{"a": "SECRET",}', "comma"),
    "empty": (b"", "one JSON or YAML mapping"),
    "list": (b'["SECRET"]', "one JSON or YAML mapping"),
    "two documents": (b"a: b\n---\nc: SECRET", "line 2: the file must contain one"),
    "empty key": (b'{"": "SECRET"}', "a key is empty"),
    "JSON duplicate": (b'{"a": "SECRET", "\\u0061": ""}', 'the key "a" appears twice'),
    "YAML duplicate": (b"a: SECRET\n'a': b", 'line 2: the key "a" appears twice'),
    "JSON number": (b'{"a": %s}' % (b"1" * 5000), 'the value of "a" is not a string'),
    "JSON object": (b'{"a": {"b": "SECRET"}}', "cannot be nested"),
    "deep JSON": (b"[" * 100_000, "cannot be nested"),
    "deep YAML": (b"a: " + b"[" * 100_000, "cannot be nested"),
    "aliases": (b"a: &a [SECRET]\nb: [*a, *a]", "cannot be nested"),
    "unknown alias": (b"a: *SECRET", "starts with *"),
    "JSON base64": ('{"a": {"base64": "SECRETé"}}'.encode(), "not valid base64"),
    "YAML base64": (b"a: !!binary SECRET?", "not valid base64"),
    "surrogate": (rb'{"a": "SECRET\ud83d"}', "half of a surrogate pair"),
    "Latin-1": (b"a: b\nc: SECRET\xe9", "line 2: the file is not valid UTF-8"),
    "truncated UTF-16": ("a: SECRET".encode("utf-16")[:-1], "not valid UTF-16"),
    "open quote": (b"a: 'SECRET", "invalid YAML"),
    "control code": (b"a: SECRET\x1b", "invalid YAML at offset 9"),
    "next line": ("a: 'SECRET\x85 b'".encode(), "U+0085"),
    "number as key": (b"010: SECRET", "line 1: YAML does not read the key as a string"),
    **{
        f"scalar {text}": (f"a: {text}".encode(), 'does not read the value of "a" as a string')
        for text in ("no", "010", "1.10", "2026-13-45", "", "!SECRET x", "! x")
    },
}


@pytest.mark.usefixtures("yaml_parser")
@pytest.mark.parametrize("mistake", INVALID_FILES)
def test_error_names_the_mistake_but_no_value(mistake: str) -> None:
    data, expected = INVALID_FILES[mistake]
    with pytest.raises(CommandError) as raised:
        parse_import_file(data)
    assert raised.value.code == EXIT_BAD_INPUT
    assert expected in str(raised.value)
    assert "SECRET" not in str(raised.value)


def test_json_file_is_never_read_as_yaml() -> None:
    with pytest.raises(CommandError, match="invalid JSON"):
        parse_import_file(rb'"dir": "C:\app"', "keys.JSON")
