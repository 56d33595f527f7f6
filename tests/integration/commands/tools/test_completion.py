"""What a shell is offered, and that a real one takes it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvorum.commands.tools import completion
from kvorum.commands.tools.options import BOOL, STRING, Command, Flag, Invocation
from kvorum.commands.tools.program import COMPLETION_COMMAND, main


def keys(call: Invocation) -> list[str]:
    assert call["limit"] in ("", "3")
    return ["/a/b", "/a/c:d", "/x"]


TOOL = Command(
    "tool",
    "a tool",
    shared=[Flag("write-out", STRING, "format", short="w", choices=["json", "simple"])],
    commands=[
        Command(
            "get",
            "get keys",
            "x:y",
            Flag("limit", STRING, "n"),
            Flag("prefix", BOOL, "p"),
            complete=f"{__name__}:keys",
        ),
        Command("grow", "grow", "x:y"),
        COMPLETION_COMMAND,
    ],
)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("g", ["get\tget keys", "grow\tgrow"]),
        ("get --l", ["--limit\tn"]),
        ("get --write-out=j", ["--write-out=json\t"]),
        ("get -w ", ["json\t", "simple\t"]),
        ("completion z", ["zsh\t"]),
        ("grow ", []),
        ("get --bogus a", []),
    ],
)
def test_words_that_a_line_may_go_on_with(
    line: str, words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(TOOL, ["__complete", *line.split(" ")]) == 0
    assert capsys.readouterr().out.splitlines() == words


def test_a_command_completes_its_own_words(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.commands.tools.program.load", lambda place: keys)
    main(TOOL, ["__complete", "get", "--limit", "3", "--prefix", "/a"])
    assert capsys.readouterr().out.splitlines() == ["/a/b\t", "/a/c:d\t"]


@pytest.mark.skipif(shutil.which("bash") is None, reason="there is no bash")
@pytest.mark.parametrize(
    ("line", "given", "offered"),
    [
        ("tool ge", "ge", ["get"]),
        ("tool get --write-out=js", "js", ["json"]),
        ("tool get /a/c:", ":", [":d"]),
    ],
)
def test_bash_is_offered_the_rest_of_its_word(
    tmp_path: Path, line: str, given: str, offered: list[str]
) -> None:
    """Bash has cut the line at = and colons, and replaces only the last part."""
    fake = tmp_path / "tool"
    answers = {"ge": "get", "--write-out=js": "--write-out=json", "/a/c:": "/a/c:d"}
    cases = "".join(
        f"    {word}) printf '%s\\tx\\n' '{answer}' ;;\n" for word, answer in answers.items()
    )
    fake.write_text(f'#!/bin/sh\nfor last; do :; done\ncase "$last" in\n{cases}esac\n')
    fake.chmod(0o755)
    script = (
        f"{completion.SCRIPTS['bash'].replace('TOOL', 'tool')}\ncompopt() {{ :; }}\n"
        f"COMP_LINE='{line}' COMP_POINT={len(line)} COMP_WORDS=(tool '{given}') COMP_CWORD=1\n"
        "_tool; printf '%s\\n' \"${COMPREPLY[@]}\"\n"
    )
    done = subprocess.run(
        ["bash", "-c", script],
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    assert done.stdout.splitlines() == offered
