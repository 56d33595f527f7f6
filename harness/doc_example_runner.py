"""Runs the examples on a documentation page in an empty directory, as a reader would.

- A ``python`` block that starts with ``# name.py`` is saved under that name. A ``conftest.py``
  applies to the next test.
- A ``python`` block with ``def test_`` and no filename is saved, and run by pytest at the end.
- All other ``python`` blocks run in one shared namespace, and can use top-level ``await``.
- An ``sh`` block runs to completion.
- An ``sh title="Terminal 2"`` block runs in the background in that terminal. ``^C`` interrupts it.
- A ``text`` or ``json`` block must match the output of the last example or the named terminal.
- If a table has a ``new code`` column, the code in that column is run row by row.
- An ``--8<-- "examples/..."`` include is skipped, because those programs have their own tests.

Any other block is an error, because it would go untested.
"""

from __future__ import annotations

import ast
import asyncio
import os
import re
import signal
import subprocess
from collections.abc import Mapping
from contextlib import redirect_stdout, suppress
from functools import cache
from inspect import iscoroutine
from io import StringIO
from pathlib import Path
from typing import Any, Final, NamedTuple

from harness.free_ports import find_free_port_range
from harness.polling import WaitTimeoutError, wait_for
from harness.user_project import ROOT

EXAMPLE_PATTERN: Final = re.compile(
    r'^```(?P<language>\w*)(?: title="(?P<terminal>[^"\n]*)")?\n(?P<text>(?:.*\n)*?)```$'
    r"|^\|.*\| new code \|\n\|[- |]*\n(?P<rows>(?:\|.*\n)+)",
    re.MULTILINE,
)
FILENAME_PATTERN: Final = re.compile(r"# (\w+\.\w+)\n")
INCLUDE_PATTERN: Final = re.compile(r'--8<-- "(.*)"\n')
INLINE_CODE_PATTERN: Final = re.compile(r"`([^`]+)`")
INSTALL_COMMAND_PATTERN: Final = re.compile(
    r"^(python3 -m venv|\. \.venv/|pip install).*\n", re.MULTILINE
)
"""Installation commands. These are skipped unless ``run_installs`` is set."""
VOLATILE_OUTPUT_PATTERN: Final = re.compile(r'(?<=in )\d+\.\d+s|(?<=_id":")\d+')
"""Output that varies between runs: durations and member IDs."""
PORT_PATTERN: Final = re.compile(r":(2379\d|70\d0)\b")
"""Matches the ports of proxies and instances in the examples. Each is replaced with the first of
three free ports, which is what an instance needs."""
STORE_DIRECTORY: Final = "/var/lib/shop"
"""The absolute path of a store in the examples, which is replaced with a temporary one."""
COMMAND_TIMEOUT_SECONDS: Final = 60.0
INSTALL_TIMEOUT_SECONDS: Final = 400.0


class DocExample(NamedTuple):
    """A code block, or the code in one row of a comparison table."""

    language: str
    terminal: str
    text: str
    line: int


def extract_doc_examples(page: Path) -> list[DocExample]:
    """Return all examples on the page, in order."""
    text = page.read_text()
    examples = []
    for match in EXAMPLE_PATTERN.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        if match["rows"]:
            rows = match["rows"].splitlines()
            code = ("\n".join(INLINE_CODE_PATTERN.findall(row.split(" | ")[-1])) for row in rows)
            examples += [
                DocExample("python", "", snippet, line + 2 + i)
                for i, snippet in enumerate(code)
                if snippet
            ]
        else:
            examples.append(
                DocExample(match["language"], match["terminal"] or "", match["text"], line)
            )
    return examples


class BackgroundShellCommand:
    """A command running in the background in one of the page's named terminals."""

    def __init__(self, command: str, directory: Path, environment: Mapping[str, str]) -> None:
        self._read_offset = 0
        self._output_path = directory / ".output"
        # Send the output to a file, because a pipe could fill up and block the command.
        with self._output_path.open("w") as output:
            self._process = subprocess.Popen(
                ["sh", "-c", command],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._output_path = self._output_path.rename(directory / f".output{self._process.pid}")

    def expect_output(self, expected: str) -> None:
        """Wait for new output, and check that it equals ``expected``."""

        def read_new_output() -> str:
            return self._output_path.read_text()[self._read_offset :]

        with suppress(WaitTimeoutError):  # the assertion below gives a better message
            wait_for(
                lambda: len(read_new_output()) >= len(expected),
                expected,
                timeout=COMMAND_TIMEOUT_SECONDS,
            )
        assert read_new_output() == expected
        self._read_offset += len(expected)

    def interrupt(self) -> None:
        """Send Ctrl-C and wait for the command to exit."""
        self._signal_and_wait(signal.SIGINT)

    def close(self) -> None:
        self._signal_and_wait(signal.SIGKILL)

    def _signal_and_wait(self, signum: signal.Signals) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, signum)
            self._process.wait(COMMAND_TIMEOUT_SECONDS)


class DocExampleRunner:
    """Runs the examples on a page. Subprocesses are started with ``environment``."""

    def __init__(
        self, directory: Path, environment: Mapping[str, str], *, run_installs: bool = False
    ) -> None:
        self.test_count = 0
        """Number of test functions saved for pytest."""
        self._directory = directory
        self._environment = environment
        self._run_installs = run_installs
        self._globals: dict[str, Any] = {"__name__": "__main__"}
        self._last_output = ""
        self._terminals: dict[str, BackgroundShellCommand] = {}
        self._current_terminal = ""
        """The name of the terminal in which the last command ran, or an empty string if the
        terminal has no name."""
        self._loop = asyncio.Runner()

    def close(self) -> None:
        for terminal in self._terminals.values():
            terminal.close()
        for value in self._globals.values():
            if hasattr(value, "namespace") and not isinstance(value, type):
                result = value.close()  # Close any client that an example left open.
                if iscoroutine(result):
                    self._loop.run(result)
        self._loop.close()

    def run_page(self, page: Path) -> None:
        remap_port = cache(lambda _: f":{find_free_port_range(3)}")
        for example in extract_doc_examples(page):
            text = PORT_PATTERN.sub(lambda match: remap_port(match[0]), example.text)
            text = text.replace(STORE_DIRECTORY, str(self._directory / "shop-store"))
            location = f"{page.name}, line {example.line}"
            try:
                self._run_example(example._replace(text=text), location)
            except Exception as error:
                error.add_note(f"{location}:\n{example.text}")
                raise

    def _run_example(self, example: DocExample, location: str) -> None:
        text = example.text
        if included := INCLUDE_PATTERN.fullmatch(text):
            assert ROOT.joinpath(included[1]).exists()
        elif example.language in ("text", "json"):
            self._check_output(example)
        elif example.language == "sh":
            command = text if self._run_installs else INSTALL_COMMAND_PATTERN.sub("", text)
            self._run_shell(command, example.terminal)
        elif filename_match := FILENAME_PATTERN.match(text):
            directory = (
                self._make_next_test_dir()
                if filename_match[1] == "conftest.py"
                else self._directory
            )
            (directory / filename_match[1]).write_text(text)
        elif example.language == "python" and "def test_" in text:
            self._save_test(text)
        elif example.language == "python":
            self._run_python(text, "\n" * example.line, location)
        else:
            raise AssertionError("unsupported type of code block")

    def _check_output(self, example: DocExample) -> None:
        if terminal := example.terminal or self._current_terminal:
            self._terminals[terminal].expect_output(example.text)
        else:
            printed, expected = (
                VOLATILE_OUTPUT_PATTERN.sub("", text).rstrip("\n")
                for text in (self._last_output, example.text)
            )
            assert printed == expected

    def _run_shell(self, command: str, name: str) -> None:
        self._current_terminal = name
        if command == "^C\n":
            self._terminals[name].interrupt()
        elif name and command:
            if name in self._terminals:
                self._terminals[name].interrupt()
            self._terminals[name] = BackgroundShellCommand(
                command, self._directory, self._environment
            )
        elif command:
            result = subprocess.run(
                ["sh", "-c", command],
                cwd=self._directory,
                env=self._environment,
                capture_output=True,
                text=True,
                timeout=INSTALL_TIMEOUT_SECONDS if self._run_installs else COMMAND_TIMEOUT_SECONDS,
                check=False,
            )
            assert result.stdout or not result.returncode, result.stderr
            self._last_output = result.stdout

    def _run_python(self, text: str, padding: str, location: str) -> None:
        self._current_terminal = ""
        code = compile(padding + text, location, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        with redirect_stdout(StringIO()) as printed:
            result = eval(code, self._globals)
            if iscoroutine(result):
                self._loop.run(result)
        self._last_output = printed.getvalue()

    def _save_test(self, text: str) -> None:
        (self._make_next_test_dir() / f"test_example_{self.test_count}.py").write_text(text)
        self.test_count += text.count("def test_")

    def _make_next_test_dir(self) -> Path:
        """Create a separate directory for the next test and any ``conftest.py`` that precedes
        it."""
        directory = self._directory / f"tests_{self.test_count}"
        directory.mkdir(exist_ok=True)
        return directory
