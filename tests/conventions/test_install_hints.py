"""Until the project owns its name on PyPI, installing it by name could run a stranger's code."""

from __future__ import annotations

import re

from harness.user_project import ROOT

INSTALL_BY_NAME = re.compile(
    r"(?:pipx? install|uv add|uv tool install|uvx)\s+['\"]?kvorum|(?<!/)kvorum\[[a-z]"
)
NAME_WITH_SOURCE = re.compile(r"kvorum\S* @ git\+|--no-index .*")


def installs_by_name(text: str) -> bool:
    return bool(INSTALL_BY_NAME.search(NAME_WITH_SOURCE.sub("SOURCE", text)))


def test_name_is_only_allowed_with_a_source() -> None:
    assert installs_by_name("pip install --find-links wheels 'kvorum[server]'")
    assert not installs_by_name("pip install --no-index --find-links wheels 'kvorum[server]'")
    assert not installs_by_name("uv add 'kvorum[server] @ git+https://git.example/kvorum'")


def test_no_page_or_message_installs_by_name() -> None:
    patterns = ("*.md", "*/*.md", "docs/*/*.md", "packages/*/*.md", "src/**/*.py")
    patterns += ("examples/**/*.py", "examples/*/*.md")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in paths if installs_by_name(path.read_text())] == []
