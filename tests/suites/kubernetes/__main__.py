"""Run kube-apiserver and kube-controller-manager on three members while leaders are killed.

The run fails if an acknowledged write or a watch event is lost, repeated or reordered.

Events that a watch skips because of 410 Gone are excused, for up to 20% of the acknowledged writes.
kube-apiserver and kube-controller-manager must be in PATH. conda-forge's kubernetes-server package
has them.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Final

from harness.etcd37_build import ensure_etcd37_binaries
from harness.grpc_client import RpcFailedError
from harness.injected_bugs import BUGS, write_buggy_server
from harness.random_seeds import get_session_seed
from harness.result_files import describe_run, write_result_file
from harness.server_binaries import find_kvorum_binary, get_etcd_full_version
from harness.user_project import ROOT
from kvorum.version import VERSION
from tests.suites.kubernetes.api_client import ApiError
from tests.suites.kubernetes.control_plane import (
    BIN_DIR_ENV_VAR,
    ControlPlane,
    KubernetesBinaries,
    find_kubernetes_binaries,
)
from tests.suites.kubernetes.scenario import Scenario

DEFAULT_DURATION_SECONDS: Final = 90
MAX_REPORTED_PROBLEMS: Final = 10
RUNS_DIR: Final = ROOT / "build" / "kubernetes"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.suites.kubernetes", description=__doc__)
    add = parser.add_argument
    add(
        "--bin-dir",
        default=os.environ.get(BIN_DIR_ENV_VAR),
        help=f"directory of the Kubernetes binaries (default: ${BIN_DIR_ENV_VAR}, or search PATH)",
    )
    add(
        "--seconds",
        type=float,
        default=DEFAULT_DURATION_SECONDS,
        help="duration of the load, extended if there were too few faults (default: %(default)s)",
    )
    add("--seed", type=int, default=get_session_seed(), help="seed of the load (default: random)")
    server = parser.add_mutually_exclusive_group()
    server.add_argument("--etcd", action="store_true", help="test etcd itself, as a control")
    server.add_argument("--bug", choices=BUGS, help="inject a bug; dropped-event must fail the run")
    return parser.parse_args()


def find_server(options: argparse.Namespace) -> Path:
    """Return the path to the server under test. Raises FileNotFoundError if it is unavailable."""
    if options.etcd:
        etcd, problem = ensure_etcd37_binaries()
        server = etcd.etcd if etcd else None
    else:
        server, problem = find_kvorum_binary(None)
    if server is None:
        raise FileNotFoundError(f"Cannot run the server: {problem}")
    return server


def run_scenario(
    server: Path, binaries: KubernetesBinaries, run_dir: Path, options: argparse.Namespace
) -> tuple[Scenario, list[str]]:
    """Return the finished scenario and its problems."""
    errors = []
    with closing(ControlPlane(run_dir)) as plane:
        scenario = Scenario(plane, options.seed)
        try:
            plane.start(server, binaries)
            if options.bug:
                # A bug that kept Kubernetes from starting would say nothing about the checker.
                plane.replace_server(write_buggy_server(run_dir / "kvorum", options.bug))
            print(f"Running the load for at least {options.seconds:g} s.", flush=True)
            scenario.run(options.seconds)
            if not any(scenario.find_violations()):
                scenario.assert_coverage()
                scenario.assert_convergence()
        except (AssertionError, ApiError, RpcFailedError) as error:
            errors.append(f"{type(error).__name__}: {error}")
    return scenario, [*scenario.find_violations(), *errors]


def save_failure(run_dir: Path, scenario: Scenario, problems: list[str]) -> None:
    (run_dir / "problems.txt").write_text("\n".join(problems) + "\n")
    for workload in scenario.workloads:
        path = run_dir / f"history-{workload.resource.name}.json"
        path.write_text(json.dumps(asdict(workload.history)))


def main() -> int:
    options = parse_arguments()
    result = describe_run()
    try:
        binaries, server = find_kubernetes_binaries(options.bin_dir), find_server(options)
    except FileNotFoundError as error:
        sys.exit(str(error))
    name = options.bug or ("etcd" if options.etcd else "kvorum")
    RUNS_DIR.mkdir(parents=True, exist_ok=True)
    run_dir = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=RUNS_DIR))
    print(f"Starting the control plane. Seed: {options.seed}", flush=True)
    scenario, problems = run_scenario(server, binaries, run_dir, options)
    result |= {
        "versions": {
            "kvorum": VERSION,
            "etcd": ".".join(map(str, get_etcd_full_version(server))),
            "kubernetes": binaries.get_version(),
        },
        "seed": options.seed,
        "passed": not problems,
        "problems": problems[:MAX_REPORTED_PROBLEMS],
        "counts": scenario.count_results(),
    }
    print(*(f"{count:7} {label}" for label, count in result["counts"].items()), sep="\n")
    if problems:
        save_failure(run_dir, scenario, problems)
        print(*result["problems"], f"FAILED. Logs and histories: {run_dir}", sep="\n")
    else:
        shutil.rmtree(run_dir)
        print("Passed.")
    print("Results:", write_result_file(f"kubernetes-{name}", result))
    return 1 if problems else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\nInterrupted.")
