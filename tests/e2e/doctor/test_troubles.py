"""Thirty kinds of trouble on real members: is ``doctor`` right, and does its advice help?

Each trouble is caused on a cluster that has been through the earlier ones. Clients measure the
truth while ``doctor`` runs on every machine. Then its commands are run as they are printed, until
the cluster is whole again.

By default, only `DEFAULT_SCENARIOS` run. With ``--long``, all thirty do, and the times are checked, too,
so the machine should be idle. To choose troubles, set ``SCENARIOS=full_disk,flood``. The table is
printed (``-s``), and written to ``build/troubles.md``.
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

from tests.e2e.doctor.clusters import EtcdFlagsCluster, KvorumUpCluster, MachineCluster
from tests.e2e.doctor.curing import SimulatedOperator
from tests.e2e.doctor.examination import ScenarioResult, check_diagnosis
from tests.e2e.doctor.kinds import SCENARIOS, FaultScenario, ScenarioContext
from tests.e2e.doctor.machines import get_skip_reason
from tests.e2e.doctor.witness import AvailabilityOracle, start_background_load
from tests.harness.need import require_prerequisite
from tests.harness.project import ROOT

DEFAULT_SCENARIOS: Final = (
    "dead_follower",
    "lost_majority",
    "frozen_follower",
    "wrong_clock",
    "broken_pair",
)
MAX_DOCTOR_SECONDS: Final = 3.0
"""The longest that ``doctor`` may take."""
SLOW_SCENARIO_SECONDS: Final = {"clock_hours_behind": 10.0, "cut_off_follower": 4.0}
"""The same for troubles in which the first login on the affected machine gets no response."""
MAX_MISDIAGNOSED: Final = 2
"""In how many of all thirty troubles the culprit may be wrong. A flood that begins soon after a
restart looks like a steady workload."""
REPORT_PATH: Final = ROOT / "build" / "troubles.md"


def run_scenario(scenario: FaultScenario, cluster: MachineCluster) -> ScenarioResult:
    """Cause a trouble, have it diagnosed, and cure it."""
    result, started_at = ScenarioResult(), monotonic()
    try:
        with ExitStack() as cleanup:
            context = ScenarioContext(cluster, cleanup)
            for worker in start_background_load(cluster) if scenario.under_load else ():
                cleanup.callback(worker.close)
            fault = scenario.inject(context)
            with closing(AvailabilityOracle(cluster)) as oracle:
                check_diagnosis(cluster, fault, oracle, result)
            SimulatedOperator(cluster, fault, result.actions).remediate()
    except Exception:  # the other troubles still belong in the table
        result.remediation_error = traceback.format_exc(limit=-2) + cluster.tail_logs()
    result.total_seconds = monotonic() - started_at
    return result


def run_scenarios(
    scenarios: list[FaultScenario], directory: Path
) -> dict[FaultScenario, ScenarioResult]:
    """Use one cluster for all troubles, unless one of them leaves it broken."""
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
        "trouble",
        "cluster",
        "writes",
        "verdict",
        "doctor, s",
        "culprit after, s",
        "cure",
        "s",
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
                "; ".join([*result.actions, *["NOT CURED"] * bool(result.remediation_error)]),
                f"{result.total_seconds:.0f}",
            ]
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def list_failures(
    result: ScenarioResult, *, max_seconds: float = inf, strict: bool = True
) -> list[str]:
    failures = [f"false verdict {diagnosis}" for diagnosis in result.wrong_summaries]
    failures += [f"wrong culprit {diagnosis}" for diagnosis in result.misdiagnoses if strict]
    if result.remediation_error:
        failures.append(f"not cured: {result.remediation_error}")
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
    requested = os.environ.get("TROUBLES", "").replace(",", " ").split()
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
