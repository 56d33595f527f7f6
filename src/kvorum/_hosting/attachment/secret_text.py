"""Reads the secret of ``embed.join``: as an argument, and from the file of ``--secret-file``.

All keys of a cluster are derived from the secret's exact bytes, and a new instance cannot know
which bytes the cluster was created with. So a comment or a byte order mark is never dropped, which
could change the secret, and never accepted, which could make it public. It is an error, unless
`EXACT_PREFIX` says that it is meant. `public_secrets` has a stricter rule for new clusters.
"""

from __future__ import annotations

import math
import os
import re
from codecs import BOM_UTF8
from itertools import pairwise
from typing import Final, NamedTuple

from kvorum._common.shell_commands import format_command
from kvorum._common.text_files import UTF16_PATTERN

MIN_SECRET_BYTES: Final = 20
"""Anyone who can connect to an instance can test guesses of the secret offline."""
MIN_SECRET_BITS: Final = 40
"""The estimate for 20 random hex digits is about 60."""
EXACT_PREFIX: Final = "kvorum-exact:"
"""What follows this prefix is the secret, whatever it looks like."""
GENERATE_COMMAND: Final = "python -c 'import secrets; print(secrets.token_urlsafe())'"
_MAX_LINES: Final = 8
"""A file with more lines is one long secret. Deriving a key from each would take too long."""

_COMMENT: Final = re.compile(rb"(#|;|//|--).*\s")
_COMMENT_AFTER_TEXT: Final = re.compile(rb"\s#\s")
_PEM_BOUNDARY: Final = re.compile(rb"-----(BEGIN|END) ")
_CONTROL_CHARACTER: Final = re.compile(rb"[\x00-\x08\x0e-\x1f]")

_PUBLIC_ARGUMENT: Final = (
    "{name} looks like a comment. For a new cluster, pass a random secret. If a cluster already has"
    " this secret, it is public. Change it in three rolling deployments, which keep the data:"
    ' pass "{prefix}" + the comment as secret, and a random one in fallback_secrets; swap them;'
    " then drop the comment, once there is a backup with the new key. If it is a real secret, only"
    ' put "{prefix}" before it'
)
_PUBLIC_LINE: Final = """\
Line {number} of {source} looks like a comment or a header, but every line counts as a secret. \
For a new cluster, delete the line.
If a cluster was created with this line, its secret is public. To change the secret and keep the \
data, restart the instances one at a time after each of these steps:
  1. Put {prefix} at the very start of the line{command}. Delete all other comments, and make sure \
that a random secret follows on the next line.
  2. Swap the two lines.
  3. If you take backups, run `kvorumctl backup now`, and keep a copy of both lines, which \
restores the older backups. Then delete the comment.
If the line is a real secret, only put {prefix} at its start."""
_PUBLIC_FALLBACK: Final = (
    "Line {number} of {source} looks like a comment, but every line counts as a secret, and this"
    " one would be public. Delete the line. If it is a real secret, put {prefix} at its start."
)


def encode_secret(name: str, secret: str | bytes) -> str:
    """Return an argument of `kvorum.embed.join` in hexadecimal. Several lines are one secret.
    Raises TypeError and ValueError."""
    if not isinstance(secret, str | bytes):
        raise TypeError(f"{name} must be text or bytes, not {type(secret).__name__}")
    # A secret from a file often ends with a line break, and the same one from a variable does not.
    raw = os.fsencode(secret).strip()
    if not _is_exact(raw):
        if _is_text(raw) and all(_is_comment(line, raw) for line in _split(raw).values()):
            raise ValueError(_PUBLIC_ARGUMENT.format(name=name, prefix=EXACT_PREFIX))
        if flaw := _find_flaw(raw):
            raise ValueError(
                f"{name} {flaw}. For a new cluster, pass only the secret. If a cluster was created"
                f' with exactly this value, put "{EXACT_PREFIX}" before it'
            )
    if not _is_strong(raw := _remove_prefix(raw)):
        raise ValueError(
            f"{name} must have at least {MIN_SECRET_BYTES} random characters; generate one with:"
            f" {GENERATE_COMMAND}"
        )
    return raw.hex()


def read_secret_lines(data: bytes, source: str, *, is_file: bool) -> list[bytes]:
    """Return the secret and its fallbacks, each of which is a line, for `encode_secret`. Raises
    ValueError."""
    lines = _split(data)
    for number, line in lines.items():
        if _is_exact(line):
            continue
        script = f"{number}s/^/{EXACT_PREFIX}/"
        command = f" ({format_command('sed', '-i', script, source)})" if is_file else ""
        if _is_public(line, data):
            template = _PUBLIC_LINE if number == min(lines) else _PUBLIC_FALLBACK
            raise ValueError(
                template.format(number=number, source=source, prefix=EXACT_PREFIX, command=command)
            )
        if flaw := _find_flaw(line):
            raise ValueError(
                f"Line {number} of {source} {flaw}. For a new cluster, save only the secret, as"
                " UTF-8 without a byte order mark. If a cluster was created with exactly this line,"
                f" put {EXACT_PREFIX} at its very start{command}."
            )
    return list(lines.values())


class PossibleSecrets(NamedTuple):
    """What a file may have meant to the cluster that wrote an archive."""

    secrets: list[str]
    """In hexadecimal, starting with the most likely one."""
    warnings: list[str]


def list_possible_secrets(data: bytes, source: str) -> PossibleSecrets:
    """Read a file both as `encode_secret` and as `read_secret_lines` do. A reading that no cluster
    has used does no harm, unless it is public. Raises ValueError."""
    whole, lines = data.strip(), _split(data)
    if not whole:
        raise ValueError(f"{source} contains no secret")
    if UTF16_PATTERN.search(whole) and not _is_exact(whole):
        raise ValueError(f"{source} is UTF-16 text: save it as UTF-8")
    comments = [number for number, line in lines.items() if _is_public(line, data)]
    texts, warnings = [whole], []
    if len(comments) == len(lines):
        warnings = [f"{source} has only a comment, with which anyone could have signed backups"]
    elif len(lines) <= _MAX_LINES:
        texts = [*(line for number, line in lines.items() if number not in comments), whole]
        warnings = [
            f"line {number} of {source} looks like a comment, and is skipped. If it was the"
            f" cluster's secret, put {EXACT_PREFIX} at its start"
            for number in comments[:1]
        ]
    readings = [_remove_prefix(one) for text in texts for one in (_remove_bom(text), text)]
    secrets = [one.hex() for one in dict.fromkeys(readings) if one == whole or _is_strong(one)]
    return PossibleSecrets(secrets, warnings)


def _split(data: bytes) -> dict[int, bytes]:
    """Return the lines that are not blank, by their numbers."""
    return {n: line.strip() for n, line in enumerate(data.splitlines(), 1) if line.strip()}


def _is_exact(text: bytes) -> bool:
    return text.startswith(EXACT_PREFIX.encode())


def _remove_prefix(text: bytes) -> bytes:
    return text.removeprefix(EXACT_PREFIX.encode()).strip()


def _remove_bom(text: bytes) -> bytes:
    return text.removeprefix(BOM_UTF8).strip()


def _is_text(data: bytes) -> bool:
    """Random bytes are a secret, too, and may contain anything."""
    return bool(data) and not _CONTROL_CHARACTER.search(data)


def _is_comment(line: bytes, whole: bytes) -> bool:
    """A generated password may start with #, but it has no spaces, and no second line."""
    line = _remove_bom(line)
    return bool(_COMMENT.match(line)) or (line.startswith(b"#") and len(_split(whole)) > 1)


def _is_public(line: bytes, whole: bytes) -> bool:
    is_known = _is_comment(line, whole) or _PEM_BOUNDARY.match(_remove_bom(line)) is not None
    return is_known and _is_text(line)


def _find_flaw(text: bytes) -> str:
    """Return what an editor or a tool seems to have added to a secret; empty if nothing."""
    if UTF16_PATTERN.search(text):
        return "is UTF-16 text"
    if not _is_text(text):
        return ""
    if text.startswith(BOM_UTF8):
        return "starts with a byte order mark (BOM)"
    lines = [line for line in _split(text).values() if not _PEM_BOUNDARY.match(line)]
    if _COMMENT_AFTER_TEXT.search(text) or any(_is_comment(line, text) for line in lines):
        return "contains a comment"
    return "has several lines that end with CRLF" if b"\r\n" in text else ""


def _is_strong(secret: bytes) -> bool:
    return len(secret) >= MIN_SECRET_BYTES and _estimate_entropy_bits(secret) >= MIN_SECRET_BITS


def _estimate_entropy_bits(secret: bytes) -> float:
    """Estimate the entropy of a secret. Characters that repeat an earlier pair, or continue a
    sequence such as ``abc``, add none. This cannot recognize words, or a secret that is public."""
    pairs = {pair for pair in pairwise(secret) if abs(pair[1] - pair[0]) > 1}
    return len(pairs) * math.log2(len(set(secret)))
