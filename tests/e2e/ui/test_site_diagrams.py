"""Build the documentation's site, and open its pages with diagrams from file:// URLs."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from scripts.ui.copy_mermaid import copy_mermaid
from scripts.ui.npm_packages import NpmInstallError
from tests.harness.prerequisites import require_prerequisite
from tests.harness.user_project import ROOT

if TYPE_CHECKING:
    from playwright.sync_api import Browser


def read_pages_with_diagrams() -> dict[Path, str]:
    """Return the texts by their path in docs/. ARCHITECTURE.md is not on the real site, but its
    diagrams are checked in the same way."""
    sources = {path.relative_to(ROOT / "docs"): path for path in ROOT.glob("docs/**/*.md")}
    sources[Path("architecture.md")] = ROOT / "ARCHITECTURE.md"
    texts = {page: source.read_text() for page, source in sources.items()}
    return {page: text for page, text in texts.items() if "```mermaid" in text}


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A site with the real settings and assets. To save time, it has only pages with diagrams."""
    docs = shutil.copytree(ROOT / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("*.md"))
    for page, text in read_pages_with_diagrams().items():
        (docs / page).write_text(text)
    try:
        copy_mermaid(docs)
    except NpmInstallError as error:
        require_prerequisite(False, f"Mermaid is unavailable: {error}")
    # Anchors do not matter here, and their setting is not plain YAML.
    config = yaml.safe_load(re.sub(".*slugify.*", "", (ROOT / "mkdocs.yml").read_text()))
    config_path = tmp_path / "mkdocs.yml"
    config_path.write_text(yaml.safe_dump(config | {"nav": [], "strict": False}))
    command = [sys.executable, "-m", "zensical", "build", "--config-file", config_path]
    subprocess.run(command, cwd=ROOT, check=True)
    return tmp_path / config["site_dir"]


def test_diagrams_render_without_other_hosts(browser: Browser, site: Path) -> None:
    from playwright.sync_api import expect

    urls: list[str] = []
    tab = browser.new_page()
    tab.on("request", lambda request: urls.append(request.url))
    tab.on("pageerror", lambda error: print(error))  # shows Mermaid's syntax errors
    for page, text in read_pages_with_diagrams().items():
        tab.goto((site / page).with_suffix(".html").as_uri())
        expect(tab.locator(".diagram > svg")).to_have_count(text.count("```mermaid"))
    assert (site / "assets" / "mermaid.tiny.js").as_uri() in urls
    assert [url for url in urls if not url.startswith(site.as_uri())] == []
