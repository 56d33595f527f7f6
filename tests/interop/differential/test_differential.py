"""Send random requests to etcd and to the server under test, and check that the responses match."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.go_build import build_go_binary
from harness.grpc_client import RANGE
from harness.member_process import MemberFactory
from harness.process_cluster import start_members
from harness.sequence_shrinker import shrink_failing_sequence
from harness.server_binaries import get_etcd_major_minor
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential import random_kv_requests
from tests.interop.differential.request_generator import RequestGenerator
from tests.interop.differential.runner import DifferentialRunner, ResponseMismatchError
from tests.interop.differential.server_driver import ServerStepRunner
from tests.interop.differential.steps import RequestStep

pytestmark = pytest.mark.etcd

DEFAULT_STEP_COUNT = 2_000
"""The default can be small, because each run generates different steps, and 1,001 steps are enough
to detect every fault that `test_mutation_detection` injects."""
RANGE_STREAM_PATH = "/etcdserverpb.KV/RangeStream"
SERVER_FLAGS = ["--snapshot-count=800", "--log-level=warn", "--unsafe-no-fsync"]


@pytest.fixture
def step_count(pytestconfig: pytest.Config) -> int:
    configured = pytestconfig.getoption("diff_steps") or os.environ.get("KVORUM_DIFF_STEPS")
    return int(configured) if configured else DEFAULT_STEP_COUNT


def make_runner(
    members: MemberFactory, reference: Path, tested: Path, *, keep_going: bool = False
) -> DifferentialRunner:
    pair = [members(binary, flags=SERVER_FLAGS) for binary in (reference, tested)]
    start_members(pair)
    return DifferentialRunner(
        *map(ServerStepRunner, pair),
        reference=get_etcd_major_minor(reference),
        keep_going=keep_going,
    )


@pytest.fixture(params=[pytest.param("etcd36", marks=pytest.mark.long), "etcd37"])
def reference(request: pytest.FixtureRequest) -> Path:
    """The server to compare with. The first run builds etcd 3.6, which takes minutes."""
    if request.param == "etcd37":
        return Path(request.getfixturevalue("etcd37_binary"))
    return build_go_binary(Path(__file__).parents[1] / request.param, "etcd")


@pytest.fixture
def runner(
    members: MemberFactory, reference: Path, kvorum: Path, pytestconfig: pytest.Config
) -> Iterator[DifferentialRunner]:
    keep_going = pytestconfig.getoption("diff_keep_going")
    instance = make_runner(members, reference, kvorum, keep_going=keep_going)
    yield instance
    instance.close()


@pytest.mark.timeout(900)
def test_random_requests_get_same_responses_as_etcd(
    runner: DifferentialRunner,
    seed: int,
    step_count: int,
    pytestconfig: pytest.Config,
    request: pytest.FixtureRequest,
) -> None:
    repro_options = f"--seed {seed} --diff-steps {step_count}"
    print(f"differential run: {repro_options}")
    try:
        run_scenario(runner, RequestGenerator(seed), step_count)
        print(format_outcome_counts(runner))
    except ResponseMismatchError as mismatch:
        runner.mismatches.setdefault("first", mismatch)
    failures = [str(mismatch) for mismatch in runner.mismatches.values()]
    if failures and pytestconfig.getoption("diff_shrink"):
        failures.append(shrink_and_format_failure(runner, request))
    if failures:
        log = runner.new.member.log_tail()
        pytest.fail("\n".join([repro_options, *failures, log]), pytrace=False)


def run_scenario(runner: DifferentialRunner, generator: RequestGenerator, step_count: int) -> None:
    """Run 90% of the steps, compact and restart both servers, then run the remaining steps."""
    runner.run_generated_steps(generator, step_count * 9 // 10)
    runner.run_lease_expiry_steps()
    runner.compare_state()
    check_range_stream(runner.new, generator)
    runner.compact_all()
    runner.compare_state()
    runner.restart_servers()
    runner.compare_state()
    runner.run_generated_steps(generator, step_count - step_count * 9 // 10)
    runner.compare_state()


def check_range_stream(target: ServerStepRunner, generator: RequestGenerator) -> None:
    """Check that RangeStream returns the same results as Range."""
    compared = 0
    for _ in range(200):
        request = random_kv_requests.make_range_request(generator.model)
        request.ClearField("sort_order")
        request.ClearField("sort_target")
        for name in ("min_mod", "max_mod", "min_create", "max_create"):
            request.ClearField(f"{name}_revision")
        unary = target.client.call_raw(RANGE.path, request.SerializeToString())
        if unary.ok:
            chunks = target.client.collect_stream(RANGE_STREAM_PATH, request.SerializeToString())
            assert merge_range_chunks(chunks) == pb.RangeResponse.FromString(unary.body), request
            compared += 1
    assert compared > 20


def merge_range_chunks(chunks: list[bytes]) -> Any:
    """Merge the chunks of a streamed range into one response."""
    merged = pb.RangeResponse()
    for chunk in chunks:
        merged.MergeFrom(pb.RangeStreamResponse.FromString(chunk).range_response)
    return merged


def shrink_and_format_failure(runner: DifferentialRunner, request: pytest.FixtureRequest) -> str:
    """Minimize the failing sequence on fresh servers, and return the remaining steps as text."""
    members: MemberFactory = request.getfixturevalue("members")
    binaries = runner.old.member.binary, runner.new.member.binary
    first = min(mismatch.position for mismatch in runner.mismatches.values())

    def has_mismatch(steps: list[RequestStep]) -> bool:
        fresh = make_runner(members, *binaries)
        try:
            fresh.replay_steps(steps)
        except ResponseMismatchError:
            return True
        finally:
            fresh.close()
            fresh.old.member.kill()
            fresh.new.member.kill()
        return False

    remaining = shrink_failing_sequence(runner.executed_steps[: first + 1], has_mismatch)
    return f"{len(remaining)} steps remain:\n" + "\n".join(
        step.describe() for step in remaining[-40:]
    )


def format_outcome_counts(runner: DifferentialRunner) -> str:
    lines = [f"{count:7} {name}" for name, count in sorted(runner.outcomes.items())]
    return "\n".join([*lines, f"{runner.event_count:7} watch events"])
