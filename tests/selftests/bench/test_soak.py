from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from bench import soak
from bench.members import Member, Program
from bench.soak_actors import Ledger
from bench.soak_verdict import Findings, Limits, Point, Rule, level, table, verdict

LIMITS = Limits()
FLAT = Point(
    at=0,
    resident=100,
    anonymous=60,
    database=30,
    wal=128,
    snapshots=2,
    descriptors=20,
    threads=9,
)


def points(**slopes: float) -> list[Point]:
    """A minute of points in which the named values grow so much a second."""
    return [
        replace(
            FLAT,
            at=float(second),
            **{name: getattr(FLAT, name) + second * each for name, each in slopes.items()},
        )
        for second in range(60)
    ]


def failed(rules: list[Rule]) -> list[str]:
    return [rule.name for rule in rules if not rule.passed]


def good_findings() -> Findings:
    findings = Findings(operations=100, wanted=100, events=50, catch_ups=3, expired=2)
    findings.kept_alive = findings.revoked = findings.defragmentations = 1
    findings.manual_compactions = findings.auto_compactions = 1
    findings.points = points()
    for histogram in (findings.latency, findings.watch_delay, findings.expiry_delay):
        histogram.add(0.01)
    return findings


def test_a_good_run_passes() -> None:
    rules = verdict(good_findings(), LIMITS, long_run=True)
    assert failed(rules) == []
    assert len(table(rules).splitlines()) == len(rules) > 20


@pytest.mark.parametrize(
    ("name", "each"),
    [("resident", 0.5), ("anonymous", 0.5), ("database", 0.5), ("threads", 1), ("descriptors", 1)],
)
def test_what_grows_fails(name: str, each: float) -> None:
    (rule,) = failed(level(points(**{name: each}), LIMITS))
    assert rule.startswith(name)


def test_every_fault_fails_and_the_first_ones_are_told() -> None:
    findings = good_findings()
    for number in range(100):
        findings.fault("event lost", f"revision {number}")
    findings.fault("something new", "never seen")
    assert failed(verdict(findings, LIMITS, long_run=True)) == ["event lost", "something new"]
    assert findings.examples[0] == "event lost: revision 0"
    assert len(findings.examples) == 10


def test_a_ledger_finds_lost_repeated_and_unasked_events() -> None:
    findings = Findings()
    ledger = Ledger(findings)
    ledger.done(5, sent=1.0)
    ledger.event(7, 1.0)
    ledger.event(7, 1.0)
    ledger.event(6, 1.0)
    ledger.overdue(2.0)
    assert "event lost" not in findings.faults
    for _ in range(2):
        ledger.overdue(100.0)
    assert findings.faults == {
        "event repeated or out of order": 2,
        "event lost": 1,
        "event nobody caused": 1,
    }


def test_a_short_soak_of_etcd(
    etcd_program: Program,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(soak, "LEASE_SECONDS", (2,))
    monkeypatch.setattr(soak, "RENEWALS", 1)
    # On a busy machine fewer requests are made than were wanted.
    monkeypatch.setattr(soak, "Limits", partial(Limits, rate_share=0.0))
    arguments = ["--minutes", "0.04", "--rate", "200", "--keys", "50", "--max-p99", "3"]
    arguments += ["--kvorum", etcd_program.command[0], "--data-root", str(tmp_path / "data")]
    arguments += ["--json", str(tmp_path / "verdict.json"), "--max-worst", "10"]
    code = soak.main(arguments)
    out = capsys.readouterr().out
    assert code == 0, out
    assert out.splitlines()[-1] == "PASSED"
    assert (tmp_path / "verdict.json").exists()
    assert not list((tmp_path / "data").iterdir())


def test_a_server_that_dies_fails_the_soak(own_etcd: Member) -> None:
    async def story() -> Findings:
        run = soak.Soak(own_etcd, LIMITS, seconds=60, rate=200, keys=50, seed=1)
        asyncio.get_running_loop().call_later(0.5, own_etcd.kill)
        with pytest.raises(ExceptionGroup):
            await run.run()
        return run.findings

    findings = asyncio.run(story())
    assert findings.faults["failed request"] >= 1
