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


def count_diagrams_by_page() -> dict[Path, int]:
    """Return the pages that have diagrams, by their path in docs/."""
    sources = {path.relative_to(ROOT / "docs"): path for path in ROOT.glob("docs/**/*.md")}
    sources[Path("internals/index.md")] = ROOT / "ARCHITECTURE.md"
    counts = {page: source.read_text().count("```mermaid") for page, source in sources.items()}
    return {page: count for page, count in counts.items() if count}


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A site with the real settings and assets. To save time, it has only pages with diagrams."""
    docs = shutil.copytree(ROOT / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("*.md"))
    for page in count_diagrams_by_page():
        shutil.copy(ROOT / "docs" / page, docs / page)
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
    for page, count in count_diagrams_by_page().items():
        tab.goto((site / page).with_suffix(".html").as_uri())
        expect(tab.locator(".diagram > svg")).to_have_count(count)
    assert (site / "assets" / "mermaid.tiny.js").as_uri() in urls
    assert [url for url in urls if not url.startswith(site.as_uri())] == []
