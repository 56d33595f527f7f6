"""Every example of the documentation does what its page says. `reading` has the rules."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from kvorum.testing import Factory
from tests.harness.doc_examples import (
    EXAMPLE_PATTERN,
    DocExampleRunner,
    extract_doc_examples,
    make_free_port_env,
)
from tests.harness.project import ROOT, TempUserProject, parse_pytest_summary

DOC_PAGES: Final = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
TESTED_ELSEWHERE: Final = {
    "backups.md": "tests/integration/sidecar/backup and tests/e2e/backup have archives for it",
    "README.md": "the commands of `make run` and of a build",
    "kvorumctl.md": "tests/integration/commands/tools/ctl has editors and terminals for it",
    "operating.md": "tests/e2e/docs/test_operating_page.py has several machines for it",
}


@pytest.mark.parametrize("page", DOC_PAGES, ids=lambda page: page.name)
def test_all_code_is_in_tested_blocks(page: Path) -> None:
    prose = EXAMPLE_PATTERN.sub("", page.read_text())
    assert "```" not in prose
    assert "\n\n    " not in prose or page.name in TESTED_ELSEWHERE


def test_navigation_lists_every_page() -> None:
    """The generator passes over a page without an entry."""
    entries = re.findall(r"^ +- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    pages = {str(page.relative_to(ROOT / "docs")) for page in DOC_PAGES[1:]}
    assert pages <= set(entries)


def test_docs_include_every_example_script() -> None:
    pages = "".join(page.read_text() for page in DOC_PAGES)
    scripts = [f"examples/{path.name}" for path in ROOT.glob("examples/*.py")]
    assert [name for name in scripts if f'--8<-- "{name}"' not in pages] == []


# `make torch` follows the page for PyTorch.
RUNNABLE_PAGES: Final = [
    page for page in DOC_PAGES if extract_doc_examples(page) and page.name != "pytorch.md"
]


@pytest.mark.parametrize("page", RUNNABLE_PAGES, ids=lambda page: page.name)
def test_examples_behave_as_documented(
    page: Path, kvorum_factory: Factory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In an empty folder, with an empty store where clients look for one."""
    project = TempUserProject(tmp_path)
    with kvorum_factory.member() as member:
        env = {"ETCDCTL_ENDPOINTS": member.endpoint}
        if any(example.text == "kvorum\n" for example in extract_doc_examples(page)):
            env = make_free_port_env()
        monkeypatch.chdir(project.directory)
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        connect = f'connect-to = "localhost:2379:{env["ETCDCTL_ENDPOINTS"]}"\n'
        (tmp_path / ".curlrc").write_text(connect)
        env |= {"CURL_HOME": str(tmp_path), "PYTHONUNBUFFERED": "1"}
        runner = DocExampleRunner(project.directory, project.environment | env)
        try:
            runner.run_page(page)
        finally:
            runner.close()
    if runner.test_count:
        assert (
            parse_pytest_summary(output := project.run_pytest()) == f"{runner.test_count} passed"
        ), output
