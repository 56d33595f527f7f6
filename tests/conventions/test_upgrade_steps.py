"""Users know releases by their numbers, and every break keeps its upgrade step."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.user_project import ROOT
from kvorum.version import VERSION

OLDER_RELEASES = "docs/operations/older-releases.md"
MAY_NAME_COMMITS = {
    OLDER_RELEASES: "these releases have no other names",
    "docs/reference/benchmarks.md": "a result belongs to the commit that was measured",
}
COMMIT = re.compile(r"\b(?=[a-f]*\d)(?=\d*[a-f])(?:[0-9a-f]{8}|[0-9a-f]{40})\b|\b94551601\b")
"""A hash without a letter looks like any number, so the only such release is listed."""


def iter_messages(path: Path) -> Iterator[str]:
    """Yield a module's strings, except for docstrings, which may tell developers about commits."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if node in docstrings:
            continue
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_commits_are_told_from_numbers_and_words() -> None:
    text = "From e0af096e or 94551601, not 67108864, ed25519 or member 8e9e05c52164694d."
    assert COMMIT.findall(text) == ["e0af096e", "94551601"]


def test_only_older_releases_and_results_name_commits() -> None:
    patterns = ("README.md", "CHANGELOG.md", "docs/**/*.md", "deploy/**/*.md", "examples/**/*.md")
    pages = {
        str(path.relative_to(ROOT)): COMMIT.findall(path.read_text())
        for pattern in patterns
        for path in ROOT.glob(pattern)
    }
    assert {page: pages[page] for page in pages.keys() - MAY_NAME_COMMITS if pages[page]} == {}


def test_no_message_names_a_commit() -> None:
    # Parsing all modules would take seconds.
    paths = [path for path in ROOT.glob("src/kvorum/**/*.py") if COMMIT.search(path.read_text())]
    assert [text for path in paths for text in iter_messages(path) if COMMIT.search(text)] == []


def test_upgrade_is_verified_with_the_current_version() -> None:
    page = (ROOT / "docs/operations/upgrades.md").read_text()
    assert set(re.findall(r"(?:--release |\]==)([\w.]+)", page)) == {VERSION}


@pytest.mark.parametrize(
    "step",
    [
        "uv remove --frozen kvorum-server",
        "uv sync --reinstall-package kvorum",
        "KVORUM_COMPILE=0",
        "`kvorum_url`",
        "--backup-recipient off",
        "ancestor",
        "remove `kvorum-exact:`",
    ],
)
def test_step_that_is_easy_to_miss_is_documented(step: str) -> None:
    assert step in (ROOT / OLDER_RELEASES).read_text()
