"""Test the benchmark runner against two real servers, and check how it handles failures."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from bench import __main__ as command
from bench import report
from bench.large.command import has_failed
from bench.loadgen.http2_connection import StreamFailure
from bench.loadgen.socket_loop import LoadError
from bench.round_metrics import METRICS
from bench.runner import WorkloadResult, WorkloadRunner
from bench.server_process import ServerExecutable
from bench.workloads import BenchmarkSettings, count_overload_rejections, list_standard_workloads

SHORT_RUN_SETTINGS = BenchmarkSettings(rounds=2, seconds=0.15, warm_up=0.02)


def ignore_progress(text: str) -> None:
    """Discard a progress message."""


def test_data_loss_is_reported_and_fails_only_kvorum() -> None:
    outcome = WorkloadResult(
        "large-crash", "", {"etcd": [{"lost": 2.0}], "kvorum": [{"lost": 0.0}]}
    )
    assert report.collect_warnings(outcome, ["etcd", "kvorum"]) == [
        "etcd LOST up to 2 acknowledged puts"
    ]
    assert not has_failed(outcome)
    outcome.samples["kvorum"].append({"lost": 1.0})
    assert has_failed(outcome)


def test_rejections_are_counted_and_other_failures_raise() -> None:
    rejection = StreamFailure(1, 8, "etcdserver: too many requests")
    assert count_overload_rejections([rejection, rejection]) == 2
    with pytest.raises(LoadError, match="1 requests failed; first error: code 14"):
        count_overload_rejections([rejection, StreamFailure(3, 14, "gone")])


@pytest.mark.parametrize("name", ["mixed-80-20", "put-rate-50", "get-token"])
@pytest.mark.usefixtures("extended_phases")
def test_runner_collects_samples_from_two_servers(
    etcd_program: ServerExecutable, tmp_path: Path, name: str
) -> None:
    other = ServerExecutable("other", etcd_program.command)
    runner = WorkloadRunner([etcd_program, other], tmp_path, SHORT_RUN_SETTINGS, ignore_progress)
    (workload,) = command.filter_workloads([name], list_standard_workloads())
    outcome = runner.run(workload)
    assert outcome.errors == {}
    for label in ("etcd", "other"):
        assert len(outcome.samples[label]) == 2
        for sample in outcome.samples[label]:
            assert set(sample) <= set(METRICS)
            assert not any(math.isnan(value) for value in sample.values())
            assert sample["rate"] > 0
            assert sample["peak_mib"] >= sample["anonymous_mib"] > 1
    assert not any(tmp_path.glob("*/*")), "data directories were not deleted"


@pytest.mark.usefixtures("extended_phases")
def test_command_writes_json_report(etcd_program: ServerExecutable, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    binary = etcd_program.command[0]
    arguments = ["--only", "get-linearizable", "--quick", "--json", str(path)]
    arguments += ["--kvorum", binary, "--etcd", binary, "--data-root", str(tmp_path / "data")]
    assert command.main(arguments) == 0
    document = json.loads(path.read_text())
    assert document["servers"] == ["etcd", "kvorum"]
    assert document["context"]["versions"]["kvorum"].startswith("etcd Version")
    assert not list((tmp_path / "data").iterdir())
