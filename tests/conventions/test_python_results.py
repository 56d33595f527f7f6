"""Checks how several runs of the comparison with Redis become one published figure."""

from __future__ import annotations

from typing import Any

import pytest

from scripts.python_results import (
    API,
    FURTHER,
    SHARED_READS,
    Reports,
    Run,
    render_further_features,
    render_group,
    render_python_headline,
)


def make_run(*rows: tuple[str, str, float]) -> Run:
    return {
        "context": {"machine": "Linux", "date": "2000-01-01", "settings": {}},
        "rows": [
            {"group": group, "name": name, "kvorum_us": 100 * ratio, "ratio": ratio}
            for group, name, ratio in rows
        ],
    }


def make_reports() -> Reports:
    calls = [
        make_run(("headline", "get", get), ("headline", "put", put), ("paced", "paced put", 5))
        for get, put in ((1, 9), (4, 1), (1, 1))
    ]
    reads = [
        make_run(("without a request", "get, 1 KB", get), ("without a request", "get, paced", 0.2))
        for get in (0.09, 0.04, 0.05)
    ]
    return {API: {"runs": calls}, SHARED_READS: {"runs": reads}}


def test_headline_is_the_median_of_each_runs_mean() -> None:
    text = render_python_headline(make_reports())
    assert "(Linux, 2000-01-01)" in text
    assert "median of 3 runs" in text
    assert "| **0.050** (0.040 to 0.090) | **0.20** (0.20 to 0.20) |" in text
    assert "| **2.00** (1.00 to 3.00) | **5.00** (5.00 to 5.00) |" in text


def test_table_has_the_median_and_range_of_one_group() -> None:
    table = render_group(make_reports()[API]["runs"], "headline")
    assert "range of 3 runs" in table
    assert "| put | 100 | 1.00 | 1.00 to 9.00 |" in table
    assert "paced" not in table


def test_further_features_may_have_a_single_run() -> None:
    text = render_further_features({FURTHER: {"runs": [make_run(("further", "barrier", 2))]}})
    assert "| barrier | 200 | 2.00 |\n" in text
    assert "single run" in text


@pytest.mark.parametrize("name", [API, SHARED_READS])
def test_headline_refuses_two_runs(name: str) -> None:
    reports = make_reports()
    reports[name]["runs"].pop()
    with pytest.raises(ValueError, match="2 of 3 runs"):
        render_python_headline(reports)


def test_partial_run_is_refused() -> None:
    reports = make_reports()
    reports[API]["runs"][1]["rows"].pop()
    with pytest.raises(ValueError, match="different rows"):
        render_python_headline(reports)


@pytest.mark.parametrize(
    "settings", [{"baseline": True}, {"etcd": True}, {"pause": 0.1}, {"scale": 0.5}]
)
def test_run_with_other_conditions_is_refused(settings: dict[str, Any]) -> None:
    reports = make_reports()
    reports[API]["runs"][1]["context"]["settings"] = settings
    with pytest.raises(ValueError, match="other conditions"):
        render_python_headline(reports)
