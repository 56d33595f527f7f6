"""Tests that a shell reads a suggested command as the words that it was made of."""

from __future__ import annotations

import os
import random
import subprocess
from pathlib import Path

import pytest

from kvorum._common.shell_commands import format_command

PIECES = [*"a7 '\"\\`$*~#;&|<>!\n\r\t\x1b\x9b\u202e\xa0é日\udcff", "$(echo x)", "${HOME}", "{a,b}"]


def test_ordinary_words_have_no_quotes() -> None:
    command = format_command("kvorumutl", "verify", Path("/var/lib/n-1"), "--from=s3://a/b,c")
    assert command == "kvorumutl verify /var/lib/n-1 --from=s3://a/b,c"


@pytest.mark.realtime
def test_bash_reads_any_words_unchanged(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    words = ["".join(rng.choices(PIECES, k=rng.randrange(6))) for _ in range(500)]
    command = format_command("printf", r"%s\0", *words)
    assert command.isprintable()
    printed = subprocess.run(["bash", "-c", command], capture_output=True, check=True, cwd=tmp_path)
    assert printed.stdout.split(b"\0")[:-1] == list(map(os.fsencode, words))
