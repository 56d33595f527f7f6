"""Checks that the figures and charts in the documentation match the result files."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from bench.report import build_json_report
from bench.runner import WorkloadResult
from scripts.benchmark_results import (
    build_overview_row,
    describe_capacity,
    group_profile_steps,
    render_failover,
)
from scripts.large_store_results import render_large_store_blocks, render_large_store_chart
from scripts.local_store_results import render_local_store_blocks
from scripts.publish_results import (
    PUBLISHED_DIR,
    copy_results,
    load_results,
    render_comparison,
    render_files,
    render_injected_bugs,
    render_test_summary,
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


def test_pages_and_charts_are_up_to_date() -> None:
    for path, text in render_files().items():
        assert path.read_text() == text, f"{path.name} is out of date: run `make results`"


@pytest.mark.parametrize("name", ["conformance-kvorum", "kubernetes-kvorum", "kubelet"])
def test_readme_shows_failed_run(name: str) -> None:
    results = load_results(PUBLISHED_DIR)
    results[name]["passed"] = False
    assert "**Failed**" in render_test_summary(results)


def test_readme_says_which_release_was_tested() -> None:
    results = load_results(PUBLISHED_DIR)
    results["kubernetes-kvorum"] |= {
        "date": "2000-01-01",
        "versions": {"kvorum": "0.9", "kubernetes": "1"},
    }
    assert "leaders | 0.9, on 2000-01-01 |" in render_test_summary(results)


def test_figures_of_a_local_store_are_medians_with_their_conditions() -> None:
    reports = load_results(PUBLISHED_DIR / "bench")
    reports["local"]["figures"]["embed.local"]["memory, MiB"] = [40, 90, 50]
    reports["local"]["context"] |= {"settings": {"rounds": 3}, "compiled": False}
    text = render_local_store_blocks(reports)["local-store"]
    assert "| The server's memory, MiB | 50 |" in text
    assert "local.json): median of 3 rounds" in text
    assert "**not compiled**" in text
    del reports["celery"]
    with pytest.raises(ValueError, match=r"celery\.json is missing"):
        render_local_store_blocks(reports)


def test_higher_ratio_is_a_win_only_for_throughput() -> None:
    workloads = [{"ratios": {"rate": ratio, "p99_ms": ratio}} for ratio in (0.5, 1.01, 2, 3)]
    assert build_overview_row(workloads, "rate")[1:] == ["0.5 to 3.0", "1", "2"]
    assert build_overview_row(workloads, "p99_ms")[2:] == ["2", "1"]


def test_capacity_counts_only_steps_that_the_server_passed() -> None:
    steps = [
        {"title": "1,000 writes/s", "samples": {"etcd": []}, "errors": {}},
        {"title": "2,000 writes/s", "samples": {"kvorum": []}, "errors": {}},
        {"title": "3,000 writes/s", "samples": {"etcd": []}, "errors": {"etcd": "slow"}},
    ]
    assert describe_capacity(steps, "etcd") == ["1,000", "3,000: slow"]
    assert describe_capacity(steps, "kvorum") == ["2,000", "not run"]


@pytest.mark.parametrize(("processors", "groups"), [(["EPYC", "EPYC"], 1), (["EPYC", "Xeon"], 2)])
def test_profiles_are_compared_only_on_the_same_processor(
    processors: list[str], groups: int
) -> None:
    settings = {"name": "standard", "scale": 1, "seconds": 360, "rereads": True}
    reports = {
        server: {
            "context": {"settings": settings, "processor": processor},
            "highest_passing_load": {server: 1},
            "workloads": [{"title": "1,617 writes/s"}],
        }
        for server, processor in zip(("etcd", "kvorum"), processors, strict=True)
    }
    assert len(group_profile_steps(reports)) == groups


def test_failover_section_needs_a_successful_run() -> None:
    samples = {
        server: [{"failover_ms": ms * n, "failover_max_ms": ms * n + 1} for n in (1, 2, 3)]
        for server, ms in {"etcd": 1000.0, "kvorum": 100.0}.items()
    }
    report = build_json_report([WorkloadResult("cluster-failover", "", samples)], [*samples], {})
    text = render_failover({"failover": report})
    assert "| Median, ms | 2,000 | 200 |\n| Slowest, ms | 3,001 | 301 |" in text
    assert render_failover({}) == ""
    report["workloads"][0]["errors"] = {"kvorum": "no leader"}
    with pytest.raises(ValueError, match="cluster-failover"):
        render_failover({"failover": report})


def test_large_store_results_can_be_missing_or_failed() -> None:
    assert not any(render_large_store_blocks({}).values())
    assert render_large_store_chart({}) == {}
    steps = [
        WorkloadResult("large-backup", "backup", {"kvorum": [{"seconds": 12.0}]}),
        WorkloadResult("large-restore", "restore", {"kvorum": [{"seconds": 1}]}, {"kvorum": "x"}),
    ]
    reports = {
        "large-2gb": build_json_report(steps, ["kvorum"], {"settings": {"gigabytes": 2}}),
        "large-8gb": build_json_report(steps[:1], ["kvorum"], {"settings": {"gigabytes": 8}}),
    }
    table = render_large_store_blocks(reports)["large-sizes"]
    assert "| 12<br>12 |" in table
    assert "| **failed**<br>- |" in table
    (chart,) = render_large_store_chart(reports).values()
    assert "backup" in chart
    assert "restore" not in chart


def test_cold_table_shows_an_incident_of_any_round() -> None:
    samples = {"kvorum": [{"seconds": 1.0, "elections": count} for count in (0.0, 0.0, 2.0)]}
    report = build_json_report([WorkloadResult("cold-list", "list", samples)], ["kvorum"], {})
    assert "| list | elections: 2 |" in render_large_store_blocks({"cold": report})["cold"]


def test_failed_and_missing_runs_are_shown() -> None:
    text = render_comparison({"conformance-kvorum": FAILED_RUN}, "conformance")
    assert "| [**failed**](../results/conformance-kvorum.json) | not run |" in text
    assert "| e2e | 2 passed, 1 failed, 3 failed as expected | not run |" in text
    assert "- `e2e/TestPut failed`" in text


def test_injected_bug_shows_how_its_run_failed() -> None:
    passed_run = FAILED_RUN | {"passed": True, "problems": []}
    results = {"conformance-stale-read": FAILED_RUN, "kubernetes-dropped-event": passed_run}
    text = render_injected_bugs(results)
    assert "[detected](../results/conformance-stale-read.json) as `e2e/TestPut failed`" in text
    assert "Kubernetes: [**not detected**]" in text
    assert "unlogged write: not run" in text


def test_partial_runs_are_not_published(tmp_path: Path) -> None:
    for name in ("conformance-etcd", "conformance-kvorum-partial"):
        (tmp_path / f"{name}.json").write_text("{}")
    copy_results(tmp_path, tmp_path / "published")
    assert list(load_results(tmp_path / "published")) == ["conformance-etcd"]
