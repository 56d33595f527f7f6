"""A member's last words: why it stopped. The same JSON is kept in its data directory and sent to
the other members."""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum.common.jsontext import parse_json

PATH: Final = "/kvorum/last-words"
"""The path to which a member posts its last words."""
FILE: Final = "member/last-words"
"""The file in the data directory. It has two lines: a `Speaker`, then the `LastWords`, if any."""
MAX_WORDS: Final = 8192
"""Maximum size of encoded last words, in bytes."""
MAX_TEXT: Final = 300
"""Maximum number of characters in a text. JSON needs up to 12 bytes for each."""
FILE_SIZE: Final = 2 * MAX_WORDS
"""The constant size of the file in bytes, so that writing to it needs no new disk space."""
LATE_WRITES: Final = 2.0
"""Seconds after the last words during which a write to the log may still finish."""


class LastWords(NamedTuple):
    """``time`` is in Unix milliseconds, by the member's own clock. ``cause`` is a name from
    ``insightpb.LastWords.Cause``. ``place`` is the directory or address that caused the error.
    ``withdrawn`` means that the member has been started again since."""

    member: int
    time: int
    cause: str
    error: str
    place: str = ""
    withdrawn: bool = False

    def encode(self) -> bytes:
        short = self._replace(error=self.error[:MAX_TEXT], place=self.place[:MAX_TEXT])
        return json.dumps(short._asdict()).encode()


class Speaker(NamedTuple):
    """A member's identity as of its last run. A start that fails cannot read it from
    the database. ``peers`` are the other members' URLs, and ``wal`` is the log's directory."""

    member: int
    cluster: int
    name: str
    client_urls: list[str]
    peers: list[str]
    wal: str


def decode_words(data: bytes) -> LastWords:
    """Raises ValueError unless ``data`` contains valid last words."""
    if len(data) > MAX_WORDS:
        raise ValueError("too long")
    words = LastWords(*_fields(data, LastWords._fields, (int, int, str, str, str, bool)))
    if not (0 <= words.member < 1 << 64 and 0 <= words.time < 1 << 45):
        raise ValueError("a number is out of range")
    (words.cause + words.error + words.place).encode()  # protobuf rejects lone surrogates
    return words


def _fields(data: bytes, names: tuple[str, ...], types: tuple[type, ...]) -> list[Any]:
    """Return fields of a JSON object. Others are ignored, because a later release may add some."""
    found = parse_json(data)
    values = [found.get(name) for name in names] if isinstance(found, dict) else []
    if tuple(map(type, values)) != types:
        raise ValueError("a field is missing or has the wrong type")
    return values


def encode_file(speaker: Speaker | None, words: LastWords | None) -> bytes:
    """Return the `FILE_SIZE` bytes of the file."""
    first = json.dumps(speaker._asdict()).encode() if speaker else b""
    lines = (first if len(first) < MAX_WORDS else b"", words.encode() if words else b"")
    return b"\n".join(lines).ljust(FILE_SIZE)


def read_file(data_dir: str) -> tuple[Speaker | None, LastWords | None]:
    """Return the contents of the file. What is missing, unreadable or damaged is None."""
    speaker = words = None
    with suppress(OSError, ValueError), open(Path(data_dir, FILE), "rb") as file:
        first, _, second = file.read(FILE_SIZE).partition(b"\n")
        with suppress(ValueError):
            speaker = Speaker(*_fields(first, Speaker._fields, (int, int, str, list, list, str)))
        words = decode_words(second.strip())
    return speaker, words


def has_run_since(speaker: Speaker, words: LastWords) -> bool:
    """Whether the log was written after the last words. This happens if etcd has used the
    directory, because it does not clear them."""
    with suppress(OSError), os.scandir(speaker.wal) as files:
        newest = max((one.stat().st_mtime for one in files if one.name.endswith(".wal")), default=0)
        return newest > words.time / 1000 + LATE_WRITES
    return False


def is_unused(data_dir: str, speaker: Speaker) -> bool:
    """Whether it is certain that no process runs the member. Kvorum locks `FILE`. etcd does not,
    but it locks the files of the log."""
    try:
        with open(Path(data_dir, FILE), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        for path in Path(speaker.wal).glob("*.wal"):
            with open(path, "rb") as file:
                os.lockf(file.fileno(), os.F_TEST, 0)
    except OSError:
        return False
    return True
