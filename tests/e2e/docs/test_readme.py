"""Run the README's first example as it is written, in two processes and two directories."""

from __future__ import annotations

import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from harness.doc_example_runner import COMMAND_TIMEOUT_SECONDS, extract_doc_examples
from harness.polling import wait_for
from harness.user_project import ROOT, TempUserProject
from kvorum import embed

PROMPT: Final = b"This process has the lock. Press Enter to pass it on."


@contextmanager
def run_app(project: TempUserProject, cwd: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(
        [sys.executable, project.directory / "app.py"],
        cwd=cwd,
        env=project.environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as app:
        try:
            yield app
        finally:
            app.kill()


def read_output(app: subprocess.Popen[bytes], timeout: float = COMMAND_TIMEOUT_SECONDS) -> bytes:
    assert app.stdout is not None
    readable, _, _ = select.select([app.stdout], [], [], timeout)
    return app.stdout.read(1024) if readable else b""


def press_enter(app: subprocess.Popen[bytes]) -> None:
    assert app.stdin is not None
    app.stdin.write(b"\n")


def wait_until_both_want_lock(project: TempUserProject) -> None:
    with embed.local(project.directory / "data") as db:
        wait_for(
            lambda: db.count(prefix="printer/") == 2,
            "both processes to request the lock",
            timeout=COMMAND_TIMEOUT_SECONDS,
        )


def test_first_example_passes_lock_between_two_terminals(tmp_path: Path) -> None:
    project = TempUserProject(tmp_path)
    (project.directory / "app.py").write_text(extract_doc_examples(ROOT / "README.md")[0].text)
    with run_app(project, project.directory) as first:
        assert read_output(first) == PROMPT
        with run_app(project, tmp_path) as second:
            wait_until_both_want_lock(project)
            assert read_output(second, timeout=0) == b""

            press_enter(first)
            assert read_output(second) == PROMPT
            assert read_output(first, timeout=0) == b""

            wait_until_both_want_lock(project)
            press_enter(second)
            assert read_output(first) == PROMPT


def test_home_page_and_tutorial_open_with_same_example() -> None:
    pages = ("README.md", "docs/index.md", "docs/start/tutorial.md")
    examples = (extract_doc_examples(ROOT / page) for page in pages)
    firsts = {next(one.text for one in page if one.language == "python") for page in examples}
    assert len(firsts) == 1
