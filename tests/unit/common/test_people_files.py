"""Tests that files give the same result however they were saved, or an error that says why not."""

from __future__ import annotations

import io
import random
import sys
from collections.abc import Callable
from pathlib import Path

import pyrage
import pytest

from kvorum._common.member_env_file import format_env_file, read_env_file, read_env_file_or_empty
from kvorum._common.password_files import read_password_file, read_password_line
from kvorum._member.config import ConfigError
from kvorum._member.config.yaml_file import read_config_file
from kvorum._operations.backup.compression_encryption import list_recipients
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.signing import SigningKey
from kvorum._wire.net.tls.certificate_files import _read_pem_blocks
from kvorum._wire.net.tls.config import TlsConfigError

PEM = SigningKey.from_secret("a").encode().decode()
IDENTITY = pyrage.x25519.Identity.generate()
READERS: dict[str, tuple[str, Callable[[str], object]]] = {
    "env": ("AWS_REGION=a\nB=c=d\n", read_env_file_or_empty),
    "passwords": ("first password\nsecond\n", read_password_file),
    "config": ("name: a\nlog-level: warn\n", lambda path: read_config_file(path).as_written()),
    "signing key": (PEM, lambda path: SigningKey.load(Path(path)).public_key),
    "identity": (f"{IDENTITY}\n", list_recipients),
    "PEM": (PEM, lambda path: _read_pem_blocks(path, "key", bool)),
}


@pytest.mark.parametrize("kind", READERS)
def test_same_result_however_it_is_saved(tmp_path: Path, kind: str) -> None:
    text, reader = READERS[kind]

    def read(data: bytes) -> object:
        (tmp_path / "file").write_bytes(data)
        return reader(str(tmp_path / "file"))

    expected = read(text.encode())
    assert expected
    comment = f"# A=retired {pyrage.x25519.Identity.generate()}"
    for form in (text, f"{comment}\n\n{text}", text.rstrip()):
        for encoding in ("utf-8", "utf-8-sig"):
            for end in ("\n", "\r\n", "\r")[: 2 if kind == "PEM" else 3]:
                assert read(form.replace("\n", end).encode(encoding)) == expected
    for encoding in ("utf-16-le", "utf-16-be", "utf-16")[: 2 if kind == "config" else 3]:
        with pytest.raises((OSError, BackupError, ConfigError, TlsConfigError), match="UTF-16"):
            read(text.encode(encoding))


def test_env_file_is_read_like_a_shell(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("""set -a\nexport A="a b" # note\n B = 'b'\nC=c#d # note\nD=\n""")
    assert read_env_file(str(path)) == {"A": "a b", "B": "b", "C": "c#d", "D": ""}


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r'"{\"key\": \"a\\nb\"}"', r'{"key": "a\nb"}'),
        (r'"a\" #b" # note', 'a" #b'),
        ('"first\n# second\nC=third"', "first\n# second\nC=third"),
        ("""'{\n  "key": "a\\nb"\n}'""", '{\n  "key": "a\\nb"\n}'),
        (r"'it'\''s'", "it's"),
        ('"a\\$b\\`\\\nc\\d"', "a$b`c\\d"),
        ('""', ""),
        ("  # note", ""),
        ("#a", "#a"),
        # As members have saved them, which no shell could read.
        (r'{"key": "a\nb"}', r'{"key": "a\nb"}'),
        ("it's#a\\", "it's#a\\"),
        ("' it's '", " it's "),
        ("'" * 3, "'"),
    ],
)
def test_quoted_env_values(tmp_path: Path, written: str, value: str) -> None:
    (path := tmp_path / "file").write_text(f"# it's\nA={written}\nB='b'\nD=\"d\"\n")
    assert read_env_file(str(path)) == {"A": value, "B": "b", "D": "d"}


def test_env_file_keeps_any_value(tmp_path: Path, seed: int) -> None:
    rng, path = random.Random(seed), tmp_path / "file"
    values = {
        f"V{n}": "".join(rng.choices("a=$ \t\n#'\"\\", k=rng.randrange(7))) for n in range(3000)
    }
    path.write_text(format_env_file(values))
    assert read_env_file(str(path)) == values


@pytest.mark.parametrize("text", ["# only this", "#old\nnew", "password # note", "\n"])
def test_comment_is_never_a_password(tmp_path: Path, text: str) -> None:
    (path := tmp_path / "file").write_text(text)
    with pytest.raises(OSError, match="comment"):
        read_password_file(str(path))
    path.write_text("# a comment\n#password\n")
    assert read_password_file(str(path)) == ["#password"]


def test_password_on_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    data = "\ufeff#first\r\nsecond\n# a comment\n".encode() + "third".encode("utf-16")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert [read_password_line(), read_password_line()] == ["#first", "second"]
    for cause in ("comment", "UTF-16"):
        with pytest.raises(OSError, match=cause):
            read_password_line()
