"""Does what a page of the documentation says, as a reader would, in an empty folder.

| on the page | what the reader does |
| --- | --- |
| ``python`` that begins with ``# name.py`` | saves it under that name |
| ``python`` with ``def test_`` and no name | keeps it for pytest, which runs at the end; a \
``conftest.py`` is for the next one |
| other ``python`` | runs it, with what the examples before it have defined; ``await`` works |
| ``sh`` | runs it to its end |
| ``sh title="Terminal 2"`` | starts it there, and reads on; ``^C`` ends what runs there |
| ``text`` or ``json`` | sees that the last example, or the terminal named there, printed this |
| a table with a column ``new code`` | runs the code of that column, row by row |
| ``--8<-- "examples/..."`` | nothing: those programs have tests of their own |

Other blocks are an error: nobody would notice if they were wrong.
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

from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.wait import WaitTimeout, wait_for

EXAMPLE: Final = re.compile(
    r'^```(?P<language>\w*)(?: title="(?P<terminal>[^"\n]*)")?\n(?P<text>(?:.*\n)*?)```$'
    r"|^\|.*\| new code \|\n\|[- |]*\n(?P<rows>(?:\|.*\n)+)",
    re.MULTILINE,
)
NAMED: Final = re.compile(r"# (\w+\.\w+)\n")
INCLUDED: Final = re.compile(r'--8<-- "(.*)"\n')
CODE: Final = re.compile(r"`([^`]+)`")
PREPARED: Final = re.compile(r"^(python3 -m venv|\. \.venv/|pip install).*\n", re.MULTILINE)
"""Commands whose work is done where the tests run: only a reader who ``installs`` needs them."""
PASSING: Final = re.compile(r'(?<=in )\d+\.\d+s|(?<=_id":")\d+')
"""What differs from one run to the next: times, and the ids of members."""
PROXY_PORT: Final = re.compile(r":2379\d\b")
"""Each of these ports is replaced with a free one."""
SECONDS: Final = 60.0
INSTALL_SECONDS: Final = 400.0


class Example(NamedTuple):
    """A block of a page, or a table that compares."""

    language: str
    terminal: str
    text: str
    line: int


def examples(page: Path) -> list[Example]:
    """All of them, in their order."""
    text = page.read_text()
    found = []
    for match in EXAMPLE.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        if match["rows"]:
            rows = match["rows"].splitlines()
            code = ("\n".join(CODE.findall(row.split(" | ")[-1])) for row in rows)
            found += [Example("python", "", new, line + 2 + i) for i, new in enumerate(code) if new]
        else:
            found.append(Example(match["language"], match["terminal"] or "", match["text"], line))
    return found


class Terminal:
    """What was started last in one of the reader's terminals."""

    def __init__(self, command: str, folder: Path, environment: Mapping[str, str]) -> None:
        self._seen = 0
        self._output = folder / ".output"
        with self._output.open("w") as output:  # a pipe could be full
            self._process = subprocess.Popen(
                ["sh", "-c", command],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._output = self._output.rename(folder / f".output{self._process.pid}")

    def shows(self, expected: str) -> None:
        """Wait until this was printed after what was seen before, and nothing else."""

        def new() -> str:
            return self._output.read_text()[self._seen :]

        with suppress(WaitTimeout):  # the comparison tells more
            wait_for(lambda: len(new()) >= len(expected), expected, timeout=SECONDS)
        assert new() == expected
        self._seen += len(expected)

    def interrupt(self) -> None:
        """Ctrl-C, and wait for the end."""
        self._end(signal.SIGINT)

    def close(self) -> None:
        self._end(signal.SIGKILL)

    def _end(self, number: signal.Signals) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, number)
            self._process.wait(SECONDS)


class Reader:
    """Somebody who follows a page, with programs started with ``environment``."""

    def __init__(
        self, folder: Path, environment: Mapping[str, str], *, installs: bool = False
    ) -> None:
        self.tests = 0
        """How many test functions were kept for pytest."""
        self._folder = folder
        self._environment = environment
        self._installs = installs
        self._names: dict[str, Any] = {"__name__": "__main__"}
        self._printed = ""
        self._terminals: dict[str, Terminal] = {}
        self._looks_at = ""
        """The terminal of the last command, if it has a name."""
        self._loop = asyncio.Runner()

    def close(self) -> None:
        for terminal in self._terminals.values():
            terminal.close()
        for value in self._names.values():
            if hasattr(value, "namespace") and not isinstance(value, type):
                closing = value.close()  # a client that the page had no reason to close
                if iscoroutine(closing):
                    self._loop.run(closing)
        self._loop.close()

    def follow(self, page: Path) -> None:
        free = cache(lambda _: f":{free_port()}")
        for example in examples(page):
            text = PROXY_PORT.sub(lambda found: free(found[0]), example.text)
            place = f"{page.name}, line {example.line}"
            try:
                self._do(example._replace(text=text), place)
            except Exception as error:
                error.add_note(f"{place}:\n{example.text}")
                raise

    def _do(self, example: Example, place: str) -> None:
        text = example.text
        if included := INCLUDED.fullmatch(text):
            assert ROOT.joinpath(included[1]).exists()
        elif example.language in ("text", "json"):
            self._compare(example)
        elif example.language == "sh":
            command = text if self._installs else PREPARED.sub("", text)
            self._type(command, example.terminal)
        elif named := NAMED.match(text):
            folder = self._next_tests() if named[1] == "conftest.py" else self._folder
            (folder / named[1]).write_text(text)
        elif example.language == "python" and "def test_" in text:
            self._keep(text)
        elif example.language == "python":
            self._run(text, "\n" * example.line, place)
        else:
            raise AssertionError("nobody knows how to try this")

    def _compare(self, example: Example) -> None:
        if terminal := example.terminal or self._looks_at:
            self._terminals[terminal].shows(example.text)
        else:
            printed, expected = (
                PASSING.sub("", text).rstrip("\n") for text in (self._printed, example.text)
            )
            assert printed == expected

    def _type(self, command: str, name: str) -> None:
        self._looks_at = name
        if command == "^C\n":
            self._terminals[name].interrupt()
        elif name and command:
            if name in self._terminals:
                self._terminals[name].interrupt()
            self._terminals[name] = Terminal(command, self._folder, self._environment)
        elif command:
            done = subprocess.run(
                ["sh", "-c", command],
                cwd=self._folder,
                env=self._environment,
                capture_output=True,
                text=True,
                timeout=INSTALL_SECONDS if self._installs else SECONDS,
                check=False,
            )
            assert done.stdout or not done.returncode, done.stderr
            self._printed = done.stdout

    def _run(self, text: str, above: str, place: str) -> None:
        self._looks_at = ""
        code = compile(above + text, place, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        with redirect_stdout(StringIO()) as printed:
            result = eval(code, self._names)
            if iscoroutine(result):
                self._loop.run(result)
        self._printed = printed.getvalue()

    def _keep(self, text: str) -> None:
        (self._next_tests() / f"test_example_{self.tests}.py").write_text(text)
        self.tests += text.count("def test_")

    def _next_tests(self) -> Path:
        """Each test has a folder of its own, with the ``conftest.py`` that stands before it."""
        folder = self._folder / f"tests_{self.tests}"
        folder.mkdir(exist_ok=True)
        return folder


def own_server() -> dict[str, str]:
    """For a page that starts a server: free ports in the place of etcd's."""
    client, peer = (f"127.0.0.1:{free_port()}" for _ in range(2))
    return {
        "ETCD_LISTEN_CLIENT_URLS": f"http://{client}",
        "ETCD_ADVERTISE_CLIENT_URLS": f"http://{client}",
        "ETCD_LISTEN_PEER_URLS": f"http://{peer}",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{peer}",
        "ETCD_INITIAL_CLUSTER": f"default=http://{peer}",
        "ETCDCTL_ENDPOINTS": client,
    }
