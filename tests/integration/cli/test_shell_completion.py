"""Tests for shell completion. They check the suggested completions, and run the completion script
in a real Bash shell."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from kvorum._cli.framework import shell_completion
from kvorum._cli.framework.argparser import BOOL, STRING, Command, Flag, Invocation
from kvorum._cli.framework.runner import COMPLETION_COMMAND, main


def complete_keys(invocation: Invocation) -> list[str]:
    assert invocation["limit"] in ("", "3")
    return ["/a/b", "/a/c:d", "/x"]


ROOT_COMMAND = Command(
    "tool",
    "a tool",
    shared_flags=[Flag("write-out", STRING, "format", short="w", choices=["json", "simple"])],
    commands=[
        Command(
            "get",
            "get keys",
            "x:y",
            Flag("limit", STRING, "n"),
            Flag("prefix", BOOL, "p"),
            complete=f"{__name__}:complete_keys",
        ),
        Command("grow", "grow", "x:y"),
        COMPLETION_COMMAND,
    ],
)


@pytest.mark.parametrize(
    ("line", "expected"),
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
def test_completion_lists_commands_flags_and_choices(
    line: str, expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(ROOT_COMMAND, ["__complete", *line.split(" ")]) == 0
    assert capsys.readouterr().out.splitlines() == expected


def test_command_completes_its_own_arguments(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvorum._cli.framework.runner.import_function", lambda target: complete_keys
    )
    main(ROOT_COMMAND, ["__complete", "get", "--limit", "3", "--prefix", "/a"])
    assert capsys.readouterr().out.splitlines() == ["/a/b\t", "/a/c:d\t"]


@pytest.mark.realtime
@pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")
@pytest.mark.parametrize(
    ("line", "current_word", "expected"),
    [
        ("tool ge", "ge", ["get"]),
        ("tool get --write-out=js", "js", ["json"]),
        ("tool get /a/c:", ":", [":d"]),
    ],
)
def test_bash_completes_only_the_current_word(
    tmp_path: Path, line: str, current_word: str, expected: list[str]
) -> None:
    """Bash treats "=" and ":" as word separators, so a completion replaces only the text after the
    last separator."""
    fake_tool = tmp_path / "tool"
    completions = {"ge": "get", "--write-out=js": "--write-out=json", "/a/c:": "/a/c:d"}
    cases = "".join(
        f"    {word}) printf '%s\\tx\\n' '{candidate}' ;;\n"
        for word, candidate in completions.items()
    )
    fake_tool.write_text(f'#!/bin/sh\nfor last; do :; done\ncase "$last" in\n{cases}esac\n')
    fake_tool.chmod(0o755)
    script = (
        f"{shell_completion.COMPLETION_SCRIPTS['bash'].replace('TOOL', 'tool')}\n"
        "compopt() { :; }\n"
        f"COMP_LINE='{line}' COMP_POINT={len(line)} "
        f"COMP_WORDS=(tool '{current_word}') COMP_CWORD=1\n"
        "_tool; printf '%s\\n' \"${COMPREPLY[@]}\"\n"
    )
    result = subprocess.run(
        ["bash", "-c", script],
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        check=True,
    )
    assert result.stdout.splitlines() == expected
