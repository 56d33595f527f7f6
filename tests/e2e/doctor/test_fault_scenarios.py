"""Inject thirty kinds of faults into real clusters, and check the diagnosis and advice of
``doctor``.

Scenarios run one after another on the same cluster. Clients measure actual availability while
``doctor`` runs on every machine. The commands that it suggests are then run verbatim until the
cluster is healthy again.

Only `DEFAULT_SCENARIOS` run by default. ``--long`` runs all thirty and also checks timings, so the
machine should be idle. To select scenarios, set ``DOCTOR_SCENARIOS=kill_leader,corrupt_wal``. The
report is printed (``-s``) and written to ``build/doctor-scenarios.md``.
"""

from __future__ import annotations

import os
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from math import inf
from pathlib import Path
from time import monotonic
from typing import Final

import pytest

from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT
from tests.e2e.doctor.availability_oracle import WriteAvailabilityProber, start_background_load
from tests.e2e.doctor.clusters import EmulatedMachineCluster, EtcdFlagsCluster, KvorumUpCluster
from tests.e2e.doctor.diagnosis_checks import ScenarioResult, check_diagnosis
from tests.e2e.doctor.emulated_machines import get_skip_reason
from tests.e2e.doctor.fault_scenarios import SCENARIOS, FaultScenario, ScenarioContext
from tests.e2e.doctor.simulated_operator import SimulatedOperator

DEFAULT_SCENARIOS: Final = (
    "kill_follower",
    "kill_majority",
    "freeze_follower",
    "set_clock_ahead",
    "cut_leader_follower_link",
)
MAX_DOCTOR_SECONDS: Final = 3.0
"""Time limit for one ``doctor`` run."""
SLOW_SCENARIO_SECONDS: Final = {"set_clock_hours_behind": 10.0, "isolate_follower": 4.0}
"""Higher time limits for some scenarios. In these, the first login attempt on the affected machine
times out, which delays ``doctor``."""
MAX_MISDIAGNOSED: Final = 2
"""The number of scenarios, out of thirty, that ``doctor`` is allowed to misdiagnose. Some tolerance
is needed, because a flood of requests that begins soon after a restart looks like a steady
workload."""
REPORT_PATH: Final = ROOT / "build" / "doctor-scenarios.md"


def run_scenario(scenario: FaultScenario, cluster: EmulatedMachineCluster) -> ScenarioResult:
    """Inject a fault, check the diagnosis, and follow the advice to fix it."""
    result, started_at = ScenarioResult(), monotonic()
    try:
        with ExitStack() as cleanup:
            context = ScenarioContext(cluster, cleanup)
            for worker in start_background_load(cluster) if scenario.under_load else ():
                cleanup.callback(worker.close)
            fault = scenario.inject(context)
            with closing(WriteAvailabilityProber(cluster)) as oracle:
                check_diagnosis(cluster, fault, oracle, result)
            SimulatedOperator(cluster, fault, result.actions).remediate()
    except Exception:  # keep going, so that the report covers the other scenarios
        result.remediation_error = traceback.format_exc(limit=-2) + cluster.tail_logs()
    result.total_seconds = monotonic() - started_at
    return result


def run_scenarios(
    scenarios: list[FaultScenario], directory: Path
) -> dict[FaultScenario, ScenarioResult]:
    """Run the scenarios in order on one cluster. A new cluster is created only if a scenario leaves
    the current one broken."""
    results: dict[FaultScenario, ScenarioResult] = {}
    while remaining := [scenario for scenario in scenarios if scenario not in results]:
        with closing(remaining[0].cluster_type(directory / remaining[0].name)) as cluster:
            cluster.bootstrap()
            for scenario in remaining:
                results[scenario] = run_scenario(scenario, cluster)
                print(scenario.name, *list_failures(results[scenario]) or ["ok"], sep=": ")
                if results[scenario].remediation_error:
                    break
    return results


def format_report(results: dict[FaultScenario, ScenarioResult]) -> str:
    header = [
        "scenario",
        "cluster",
        "writes",
        "summary",
        "doctor (s)",
        "detection (s)",
        "remediation",
        "total (s)",
    ]
    rows = [header, ["---"] * len(header)]
    for scenario, result in results.items():
        kind = "up, TLS" if scenario.cluster_type is KvorumUpCluster else "flags"
        rows.append(
            [
                str(scenario.inject.__doc__),
                f"{kind}, load" if scenario.under_load else kind,
                "work" if result.writes_work else "fail",
                f"FALSE: {result.summary}" if result.wrong_summaries else result.summary,
                f"{result.doctor_seconds:.1f}",
                "MISSED" if result.detection_seconds is None else f"{result.detection_seconds:.0f}",
                "; ".join([*result.actions, *["NOT FIXED"] * bool(result.remediation_error)]),
                f"{result.total_seconds:.0f}",
            ]
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def list_failures(
    result: ScenarioResult, *, max_seconds: float = inf, strict: bool = True
) -> list[str]:
    failures = [f"wrong summary {diagnosis}" for diagnosis in result.wrong_summaries]
    failures += [f"wrong culprit {diagnosis}" for diagnosis in result.misdiagnoses if strict]
    if result.remediation_error:
        failures.append(f"not fixed: {result.remediation_error}")
    if result.doctor_seconds > max_seconds:
        failures.append(f"doctor took {result.doctor_seconds:.1f} s")
    return failures


def test_there_are_thirty_scenarios() -> None:
    assert len({scenario.name for scenario in SCENARIOS}) == len(SCENARIOS) == 30
    assert sum(scenario.cluster_type is KvorumUpCluster for scenario in SCENARIOS) == 15
    assert sum(scenario.under_load for scenario in SCENARIOS) == 5


def test_doctor_diagnoses_faults_and_its_advice_fixes_them(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    require_prerequisite(not get_skip_reason(), get_skip_reason())
    is_long = pytestconfig.getoption("long")
    by_name = {scenario.name: scenario for scenario in SCENARIOS}
    requested = os.environ.get("DOCTOR_SCENARIOS", "").replace(",", " ").split()
    selected = [by_name[name] for name in requested or (by_name if is_long else DEFAULT_SCENARIOS)]
    groups = [
        [scenario for scenario in selected if scenario.cluster_type is kind]
        for kind in (KvorumUpCluster, EtcdFlagsCluster)
    ]
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda group: run_scenarios(group, tmp_path), groups)
    results = first | second
    REPORT_PATH.parent.mkdir(exist_ok=True)
    REPORT_PATH.write_text(format_report(results))
    print(f"\n{format_report(results)}")
    missed = sum(bool(result.misdiagnoses) for result in results.values())
    strict = len(results) < len(SCENARIOS) or missed > MAX_MISDIAGNOSED
    failures = [
        f"{scenario.name}: {failure}"
        for scenario, result in results.items()
        for failure in list_failures(
            result,
            max_seconds=SLOW_SCENARIO_SECONDS.get(scenario.name, MAX_DOCTOR_SECONDS)
            if is_long
            else inf,
            strict=strict,
        )
    ]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
