"""Checks that the "How Kvorum is tested" page matches the result files."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from scripts.publish_results import (
    PAGE_PATH,
    PUBLISHED_DIR,
    copy_results,
    load_results,
    render_comparison,
    render_injected_bugs,
    render_page,
)

FAILED_RUN: Final = {
    "date": "2000-01-01",
    "commit": "abcdef01",
    "machine": "Linux",
    "python": "3.11.0",
    "versions": {"kvorum": "1.0.0"},
    "passed": False,
    "counts": {"e2e": {"expected failure": 3, "failed": 1, "passed": 2}},
    "problems": ["e2e/TestPut\nfailed"],
}


def test_page_is_up_to_date() -> None:
    assert PAGE_PATH.read_text() == render_page(load_results(PUBLISHED_DIR)), "run `make results`"


def test_failed_and_missing_runs_are_shown() -> None:
    text = render_comparison({"conformance-kvorum": FAILED_RUN}, "conformance")
    assert "| [**failed**](results/conformance-kvorum.json) | not run |" in text
    assert "| e2e | 2 passed, 1 failed, 3 failed as expected | not run |" in text
    assert "- `e2e/TestPut failed`" in text


def test_injected_bug_row_shows_how_its_run_failed() -> None:
    passed_run = FAILED_RUN | {"passed": True, "problems": [], "seed": 7}
    results = {"conformance-stale-read": FAILED_RUN, "kubernetes-dropped-event": passed_run}
    text = render_injected_bugs(results)
    assert 'stale-read"` | [run failed]' in text
    assert "stale-read.json) with `e2e/TestPut failed`" in text
    assert 'dropped-event --seed 7"` | [**not detected**]' in text
    assert 'unlogged-write"` | not run' in text


def test_partial_runs_are_not_published(tmp_path: Path) -> None:
    for name in ("conformance-etcd", "conformance-kvorum-partial"):
        (tmp_path / f"{name}.json").write_text("{}")
    copy_results(tmp_path, tmp_path / "published")
    assert list(load_results(tmp_path / "published")) == ["conformance-etcd"]
