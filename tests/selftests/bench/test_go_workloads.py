"""Test the workloads and profiles that use etcd's Go client."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from bench import request_kinds
from bench.everyday import EverydayWorkload, create_everyday_server
from bench.go_programs import BENCH_DIR
from bench.go_workloads import (
    list_etcd_tool_workloads,
    list_kubernetes_workloads,
    parse_tool_report,
)
from bench.kubernetes_profiles import MAX_SEARCH_STEPS, ProfileSettings, run_profile
from bench.loadgen.socket_loop import LoadError
from bench.round_metrics import METRICS
from bench.server_process import MemberProcess, ServerExecutable
from bench.workloads import BenchmarkSettings, Workload
from harness.go_build import BUILD_FLAGS, run_go
from harness.prerequisites import require_prerequisite


@pytest.fixture
def go_toolchain() -> None:
    require_prerequisite(shutil.which("go") is not None, "Go is not installed")


@pytest.fixture
def program(go_toolchain: None, kvorum: Path) -> ServerExecutable:
    """Kvorum without its sidecar, which would add a second to each measurement."""
    return ServerExecutable("kvorum", (str(kvorum), "--ui=off"))


@pytest.mark.slow
@pytest.mark.usefixtures("go_toolchain")
def test_generator_detects_each_violation() -> None:
    run_go(BENCH_DIR / "kubeload", "test", *BUILD_FLAGS, "-vet=off", "-timeout=1m", ".")


@pytest.mark.slow
def test_each_command_is_measured(program: ServerExecutable, tmp_path: Path) -> None:
    by_command = {w.command: replace(w, keys=600) for w in list_kubernetes_workloads()}
    workloads: list[Workload] = [*by_command.values(), list_etcd_tool_workloads()[0]]
    member = MemberProcess(program, tmp_path)
    try:
        member.start()
        for workload in workloads:
            sample = workload.run_round(member, 0, BenchmarkSettings(seconds=0.02))
            assert set(sample) <= set(METRICS)
            assert all(sample[name] > 0 for name in ("rate", "p99_ms", "server_us", "generator_us"))
    finally:
        member.stop_and_delete()


@pytest.mark.slow
def test_request_kinds_are_measured(program: ServerExecutable, tmp_path: Path) -> None:
    (group,) = (group for group in request_kinds.GROUPS if group.name == "users")
    programs = [replace(program, label="baseline"), program]
    results = request_kinds.run_group(group, programs, tmp_path, 1, print)
    assert "login" in [result.name for result in results]
    assert all(result.compute_ratios(["baseline", "kvorum"])["cpu_ms"] > 0 for result in results)


@pytest.mark.slow
def test_everyday_requests_cross_the_slow_network(
    program: ServerExecutable, tmp_path: Path
) -> None:
    workload = EverydayWorkload("distant", rate=20, round_trip_ms=50)
    cluster = create_everyday_server(program, tmp_path, workload)
    try:
        cluster.start()
        sample = workload.run_round(cluster, 0, BenchmarkSettings(seconds=0.5))
    finally:
        cluster.stop_and_delete()
    assert set(sample) <= set(METRICS)
    assert min(sample["p50_ms"], sample["read_p50_ms"]) >= 50
    assert sample["member_percent"] > 0


@pytest.mark.slow
def test_profile_is_measured(program: ServerExecutable, tmp_path: Path) -> None:
    settings = ProfileSettings("heartbeats", scale=0.0001, seconds=2, loads=[0.01])
    (result,) = run_profile([program], tmp_path, settings, print).values()
    (sample,) = result.samples["kvorum"]
    assert set(sample) <= set(METRICS)
    if failure := result.errors.get("kvorum"):
        # On a busy machine, a request can miss its deadline or be overtaken by a compaction.
        assert any(text in failure for text in ("took", "delayed", "compacted", "previous value"))
    else:
        assert all(sample[name] > 0 for name in ("watch_max_ms", "list_p99_ms", "reread_seconds"))


def test_failed_requests_of_etcd_tool_are_an_error() -> None:
    with pytest.raises(LoadError, match="too many requests"):
        parse_tool_report("Requests/sec: 9\nError distribution:\n [3] too many requests\n")


@pytest.mark.parametrize("capacity", [0, 0.2, 1, 5])
def test_search_finds_capacity(capacity: float) -> None:
    settings = ProfileSettings("standard", search=True)
    passed: dict[float, bool] = {}
    while (load := settings.choose_next_load(passed)) is not None:
        assert load not in passed
        passed[load] = load <= capacity
    assert max((load for load in passed if passed[load]), default=0) >= capacity / 1.15
    assert len(passed) <= MAX_SEARCH_STEPS
