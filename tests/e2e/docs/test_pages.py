"""Every example of the documentation does what its page says. `reading` has the rules."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from kvorum.testing import Factory
from tests.harness.doc_examples import EXAMPLE, Reader, examples, own_server
from tests.harness.project import ROOT, Project, outcome

PAGES: Final = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
TOLD_ELSEWHERE: Final = {
    "backups.md": "tests/integration/sidecar/backup and tests/e2e/backup have archives for it",
    "README.md": "the commands of `make run` and of a build",
    "kvorumctl.md": "tests/integration/commands/tools/ctl has editors and terminals for it",
    "operating.md": "tests/e2e/docs/test_operating_page.py has several machines for it",
}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_all_code_is_in_blocks_that_are_tried(page: Path) -> None:
    prose = EXAMPLE.sub("", page.read_text())
    assert "```" not in prose
    assert "\n\n    " not in prose or page.name in TOLD_ELSEWHERE


def test_the_navigation_has_each_page() -> None:
    """The generator passes over a page without an entry."""
    entries = re.findall(r"^ +- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    pages = {str(page.relative_to(ROOT / "docs")) for page in PAGES[1:]}
    assert pages <= set(entries)


def test_each_program_is_shown() -> None:
    pages = "".join(page.read_text() for page in PAGES)
    programs = [f"examples/{path.name}" for path in ROOT.glob("examples/*.py")]
    assert [name for name in programs if f'--8<-- "{name}"' not in pages] == []


# `make torch` follows the page for PyTorch.
FOLLOWED: Final = [page for page in PAGES if examples(page) and page.name != "pytorch.md"]


@pytest.mark.parametrize("page", FOLLOWED, ids=lambda page: page.name)
def test_examples(
    page: Path, kvorum_factory: Factory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In an empty folder, with an empty store where clients look for one."""
    project = Project(tmp_path)
    with kvorum_factory.member() as member:
        settings = {"ETCDCTL_ENDPOINTS": member.endpoint}
        if any(example.text == "kvorum\n" for example in examples(page)):
            settings = own_server()
        monkeypatch.chdir(project.folder)
        for name, value in settings.items():
            monkeypatch.setenv(name, value)
        connect = f'connect-to = "localhost:2379:{settings["ETCDCTL_ENDPOINTS"]}"\n'
        (tmp_path / ".curlrc").write_text(connect)
        settings |= {"CURL_HOME": str(tmp_path), "PYTHONUNBUFFERED": "1"}
        reader = Reader(project.folder, project.environment | settings)
        try:
            reader.follow(page)
        finally:
            reader.close()
    if reader.tests:
        assert outcome(said := project.test()) == f"{reader.tests} passed", said
