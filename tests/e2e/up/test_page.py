"""What docs/operating.md says of ``kvorum up`` is so."""

from __future__ import annotations

import errno
import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Final

import kvorum
import kvorum.commands.up
from tests.harness.machines import Machines
from tests.harness.member import OURS
from tests.harness.project import ROOT

PAGE: Final = (ROOT / "docs/operating.md").read_text()
OF_THE_SYSTEM: Final = [os.strerror(error).lower() for error in (errno.ENOSPC, errno.ECONNREFUSED)]


def section(title: str) -> str:
    return PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


SECTION: Final = section("A cluster in a minute")


def sentences(folder: Path) -> str:
    """The source texts, in which those of several lines are in one piece."""
    sources = "".join(path.read_text() for path in folder.rglob("*.py"))
    return re.sub(r'"\s*\n\s*f?"', "", sources)


def listed(text: str) -> list[str]:
    """What a table has in its first column."""
    return re.findall(r"^\| `([^`]+)` \|", text, re.MULTILINE)


def test_the_sentences_are_those_of_the_program() -> None:
    said = sentences(Path(kvorum.commands.up.__file__).parent)
    shown = listed(SECTION.partition("### Troubleshoot")[2])
    assert len(shown) > 10
    assert [text for text in shown if text not in said] == []


def test_the_failures_are_told_in_these_words() -> None:
    said = sentences(Path(kvorum.__file__).parent)
    shown = listed(section("When something fails"))
    assert len(shown) > 5
    found = [text for text in shown if text in said or text.lower() in OF_THE_SYSTEM]
    assert found == shown


def test_the_commands(machines: Machines) -> None:
    """With this machine's address, and a password where one is asked for."""
    first = machines("n1")
    first.up()
    commands = re.findall(r"^    (.+)$", SECTION, re.MULTILINE)
    assert commands[0] == "kvorum up"
    tried = [shlex.split(command) for command in commands if not command.startswith("kvorum up")]
    for program, *words in tried:
        words = [
            word.replace("10.0.0.1:2379", first.address).replace(
                "authority.pem", first.home.authority
            )
            for word in words
        ]
        done = subprocess.run(
            [str(OURS.with_name("kvorumctl")), *words],
            env={"KVORUM_DIR": first.home.folder} if program == "kvorumctl" else {},
            input="secret\nsecret\n",
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        is_missing = words[-1] == "n3" and "the cluster has no member n3" in done.stderr
        assert done.returncode == 0 or is_missing, (words, done.stderr)
    with first.client() as client:
        assert client.get("web/a", default="").text == "b"
