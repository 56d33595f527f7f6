from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from bench import soak
from bench.server_process import MemberProcess, ServerExecutable
from bench.soak_checks import (
    ResourceSample,
    SoakCheckResult,
    SoakPassThresholds,
    SoakStats,
    check_resource_growth,
    format_check_results,
    run_soak_checks,
)
from bench.soak_workloads import WriteToEventMatcher

LIMITS = SoakPassThresholds()
BASELINE = ResourceSample(
    at=0,
    resident=100,
    anonymous=60,
    database=30,
    wal=128,
    snapshots=2,
    descriptors=20,
    threads=9,
)


def make_samples(**slopes: float) -> list[ResourceSample]:
    """Return one minute of samples in which each named field grows at the given rate per second."""
    return [
        replace(
            BASELINE,
            at=float(second),
            **{name: getattr(BASELINE, name) + second * slope for name, slope in slopes.items()},
        )
        for second in range(60)
    ]


def list_failed_rules(rules: list[SoakCheckResult]) -> list[str]:
    return [rule.name for rule in rules if not rule.passed]


def make_passing_findings() -> SoakStats:
    findings = SoakStats(operations=100, scheduled=100, events=50, catch_ups=3, expired=2)
    findings.kept_alive = findings.revoked = findings.defragmentations = 1
    findings.manual_compactions = findings.auto_compactions = 1
    findings.samples = make_samples()
    for histogram in (findings.latency, findings.watch_delay, findings.expiry_delay):
        histogram.add(0.01)
    return findings


def test_healthy_run_passes() -> None:
    rules = run_soak_checks(make_passing_findings(), LIMITS, long_run=True)
    assert list_failed_rules(rules) == []
    assert len(format_check_results(rules).splitlines()) == len(rules) > 20


@pytest.mark.parametrize(
    ("name", "slope"),
    [("resident", 0.5), ("anonymous", 0.5), ("database", 0.5), ("threads", 1), ("descriptors", 1)],
)
def test_growing_resource_usage_fails(name: str, slope: float) -> None:
    (rule,) = list_failed_rules(check_resource_growth(make_samples(**{name: slope}), LIMITS))
    assert rule.startswith(name)


def test_every_fault_fails_the_run_and_first_ten_are_reported() -> None:
    findings = make_passing_findings()
    for number in range(100):
        findings.record_violation("event lost", f"revision {number}")
    findings.record_violation("something new", "never seen")
    assert list_failed_rules(run_soak_checks(findings, LIMITS, long_run=True)) == [
        "event lost",
        "something new",
    ]
    assert findings.examples[0] == "event lost: revision 0"
    assert len(findings.examples) == 10


def test_lost_repeated_and_unexpected_events_are_detected() -> None:
    findings = SoakStats()
    tracker = WriteToEventMatcher(findings)
    tracker.record_write(5, sent_at=1.0)
    tracker.record_event(7, 1.0)
    tracker.record_event(7, 1.0)
    tracker.record_event(6, 1.0)
    tracker.report_overdue(2.0)
    assert "event lost" not in findings.violations
    for _ in range(2):
        tracker.report_overdue(100.0)
    assert findings.violations == {
        "event repeated or out of order": 2,
        "event lost": 1,
        "unexpected event": 1,
    }


def test_short_soak_of_etcd_passes(
    etcd_program: ServerExecutable,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(soak, "LEASE_SECONDS", (2,))
    monkeypatch.setattr(soak, "LEASE_RENEWALS", 1)
    # Do not require the target request rate, because a busy machine might not reach it.
    monkeypatch.setattr(soak, "SoakPassThresholds", partial(SoakPassThresholds, rate_share=0.0))
    arguments = ["--minutes", "0.04", "--rate", "200", "--keys", "50", "--max-p99", "3"]
    arguments += ["--kvorum", etcd_program.command[0], "--data-root", str(tmp_path / "data")]
    arguments += ["--json", str(tmp_path / "results.json"), "--max-worst", "10"]
    code = soak.main(arguments)
    out = capsys.readouterr().out
    assert code == 0, out
    assert out.splitlines()[-1] == "PASSED"
    assert (tmp_path / "results.json").exists()
    assert not list((tmp_path / "data").iterdir())


def test_soak_fails_if_server_dies(disposable_etcd: MemberProcess) -> None:
    async def run_soak() -> SoakStats:
        run = soak.SoakTest(disposable_etcd, LIMITS, seconds=60, rate=200, keys=50, seed=1)
        asyncio.get_running_loop().call_later(0.5, disposable_etcd.kill)
        with pytest.raises(ExceptionGroup):
            await run.run()
        return run.stats

    findings = asyncio.run(run_soak())
    assert findings.violations["failed request"] >= 1
