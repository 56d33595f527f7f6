"""Check that every example in the documentation behaves as described.

See harness/doc_example_runner.py for how examples are run.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
from pathlib import Path
from typing import Final

import pytest

from harness.doc_example_runner import (
    EXAMPLE_PATTERN,
    DocExampleRunner,
    extract_doc_examples,
)
from harness.user_project import ROOT, TempUserProject, parse_pytest_summary
from kvorum.testing import Factory

DOC_PAGES: Final = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
TESTED_ELSEWHERE: Final = {
    "backups.md": "covered by tests/integration/operations/backup and tests/e2e/backup",
    "README.md": "only `make run` and build commands",
    "kubernetes.md": "covered by tests/suites/kubelet",
    "install.md": "covered by tests/e2e/packaging",
    "instances.md": "the commands for Kubernetes are covered by tests/suites/kubelet",
    "kvorumctl.md": "tests/integration/cli/ctl covers it",
    "monitoring.md": "covered by tests/e2e/docs/test_operating_guide.py",
    "older-releases.md": "its commands need the releases that it describes",
    "redis.md": "covered by tests/e2e/celery/test_move_from_redis.py",
    "setup.md": "covered by tests/e2e/docs/test_operating_guide.py",
    "troubleshooting.md": "covered by tests/e2e/docs/test_operating_guide.py",
    "upgrades.md": "covered by tests/e2e/upgrade and tests/interop/test_etcd_releases.py",
    "security.md": "covered by test_operating_guide.py, test_join_security.py and test_signing.py",
}


@pytest.mark.parametrize("page", DOC_PAGES, ids=lambda page: page.name)
def test_all_code_is_in_tested_blocks(page: Path) -> None:
    prose = EXAMPLE_PATTERN.sub("", page.read_text())
    assert "```" not in prose
    assert "\n\n    " not in prose or page.name in TESTED_ELSEWHERE


def test_navigation_lists_every_page() -> None:
    """Every page needs a navigation entry, because the site generator skips pages without one."""
    entries = re.findall(r"^ +- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    pages = {str(page.relative_to(ROOT / "docs")) for page in DOC_PAGES[1:]}
    assert pages <= set(entries)


def test_index_of_examples_lists_them_all() -> None:
    index = ROOT / "examples" / "README.md"
    listed = re.findall(r"\[`([^`/]+)/?`\]\(\1", index.read_text())
    examples = {path.name for path in index.parent.glob("[a-z]*")}
    assert set(listed) == examples


def find_source_file(name: str) -> str:
    """Return the file that defines an object, relative to the repository's root."""
    path = inspect.getfile(inspect.unwrap(pkgutil.resolve_name(name)))
    return "src/kvorum/" + path.rpartition("/kvorum/")[2]


@pytest.mark.parametrize("page", DOC_PAGES[1:], ids=lambda page: page.name)
def test_page_can_be_read_in_a_clone(page: Path) -> None:
    """Only the site expands includes and API references, and it drops links to other files."""
    text = page.read_text()
    expected = [
        included or find_source_file(name)
        for included, name in re.findall(r'^(?:--8<-- "(.+)"|::: (.+))$', text, re.MULTILINE)
    ]
    sources = re.findall(r"^Source: \[.+\]\(\.\./\.\./(.+)\)$", text, re.MULTILINE)
    assert sources == expected
    links = re.findall(r"\]\(\.\./\.\./([^)#]+)", text)
    assert [link for link in links if not (ROOT / link).exists()] == []


# `make torch` tests the PyTorch page.
RUNNABLE_PAGES: Final = [
    page for page in DOC_PAGES if extract_doc_examples(page) and page.name != "pytorch.md"
]


@pytest.mark.slow
@pytest.mark.parametrize("page", RUNNABLE_PAGES, ids=lambda page: page.name)
def test_examples_behave_as_documented(
    page: Path, kvorum_factory: Factory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run a page's examples in an empty directory. The default endpoint points to a fresh
    server."""
    project = TempUserProject(tmp_path)
    with kvorum_factory.member() as member:
        env = {"ETCDCTL_ENDPOINTS": member.endpoint}
        if any("KVORUM_DIR=" in example.text for example in extract_doc_examples(page)):
            env = {}  # the two variables would conflict
        monkeypatch.chdir(project.directory)
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        connect = f'connect-to = "localhost:2379:{member.endpoint}"\n'
        (tmp_path / ".curlrc").write_text(connect)
        env |= {"CURL_HOME": str(tmp_path), "HOME": str(tmp_path), "PYTHONUNBUFFERED": "1"}
        runner = DocExampleRunner(project.directory, project.environment | env)
        try:
            runner.run_page(page)
        finally:
            runner.close()
    if runner.test_count:
        assert (
            parse_pytest_summary(output := project.run_pytest()) == f"{runner.test_count} passed"
        ), output
