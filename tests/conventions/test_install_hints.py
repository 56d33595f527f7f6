"""Until the project owns its name on PyPI, installing it by name could run a stranger's code."""

from __future__ import annotations

import re

from tests.harness.user_project import ROOT

INSTALL_BY_NAME = re.compile(
    r"(?:pipx? install|uv add|uv tool install|uvx)\s+['\"]?kvorum|(?<!/)kvorum\[[a-z]"
)


def test_no_page_or_message_installs_by_name() -> None:
    patterns = ("*.md", "*/*.md", "docs/*/*.md", "packages/*/*.md", "src/**/*.py")
    patterns += ("examples/**/*.py", "examples/*/*.md")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in paths if INSTALL_BY_NAME.search(path.read_text())] == []
