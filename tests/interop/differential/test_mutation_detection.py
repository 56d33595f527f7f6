"""Check that the differential test detects each kind of fault injected into etcd's responses."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.grpc_client import (
    DELETE_RANGE,
    HASH_KV,
    LEASE_TTL,
    METHODS_BY_PATH,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
    GrpcClient,
    RpcResult,
)
from harness.member_process import MemberFactory
from harness.process_cluster import start_members
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential import watch_checker
from tests.interop.differential.request_generator import RequestGenerator
from tests.interop.differential.runner import DifferentialRunner, ResponseMismatchError
from tests.interop.differential.server_driver import ServerStepRunner
from tests.interop.differential.steps import RequestStep

pytestmark = pytest.mark.interpreted_only

STEP_COUNT = 1500
SERVER_FLAGS = ["--log-level=warn", "--unsafe-no-fsync"]

Mutation = Callable[[Any, Any], bool]


class ResponseMutator:
    """Forwards requests, and alters the first response for which ``mutate`` returns True."""

    def __init__(self, path: str, mutate: Mutation) -> None:
        self.path = path
        self.mutate = mutate
        self.mutated = False

    def __call__(self, client: GrpcClient, step: RequestStep) -> RpcResult:
        reply = client.call_raw(step.path, step.request)
        if self.mutated or step.path != self.path or not reply.ok:
            return reply
        response = METHODS_BY_PATH[step.path].response.FromString(reply.body)
        self.mutated = self.mutate(step.parse_request(), response)
        return RpcResult(response.SerializeToString()) if self.mutated else reply


def drop_range_kv(request: Any, response: Any) -> bool:
    if len(response.kvs) < 3 or response.more:
        return False
    del response.kvs[1]
    return True


def increment_range_count(request: Any, response: Any) -> bool:
    response.count += 1
    return response.count > 1


def clear_more_flag(request: Any, response: Any) -> bool:
    changed, response.more = response.more, False
    return changed


def increment_kv_version(request: Any, response: Any) -> bool:
    if not response.kvs:
        return False
    response.kvs[0].version += 1
    return True


def swap_first_two_kvs(request: Any, response: Any) -> bool:
    """Swap the first two results of a range that is sorted by key."""
    if len(response.kvs) < 2 or request.sort_target != pb.RangeRequest.KEY:
        return False
    kvs = [type(kv).FromString(kv.SerializeToString()) for kv in response.kvs]
    response.ClearField("kvs")
    response.kvs.extend([kvs[1], kvs[0], *kvs[2:]])
    return True


def increment_header_revision(request: Any, response: Any) -> bool:
    response.header.revision += 1
    return True


def clear_prev_kv(request: Any, response: Any) -> bool:
    had_prev_kv = response.HasField("prev_kv")
    response.ClearField("prev_kv")
    return had_prev_kv


def decrement_deleted_count(request: Any, response: Any) -> bool:
    response.deleted -= 1
    return response.deleted >= 0


def flip_txn_succeeded(request: Any, response: Any) -> bool:
    is_empty = len(request.success) == len(request.failure) == 0
    response.succeeded = not response.succeeded
    return is_empty


def drop_txn_range_kv(request: Any, response: Any) -> bool:
    for op in response.responses:
        if op.HasField("response_range") and op.response_range.kvs:
            del op.response_range.kvs[0]
            return True
    return False


def drop_lease_key(request: Any, response: Any) -> bool:
    if not response.keys:
        return False
    del response.keys[0]
    return True


def flip_hash_bit(request: Any, response: Any) -> bool:
    response.hash ^= 1
    return True


RESPONSE_MUTATIONS = [
    (RANGE.path, drop_range_kv),
    (RANGE.path, increment_range_count),
    (RANGE.path, clear_more_flag),
    (RANGE.path, increment_kv_version),
    (RANGE.path, swap_first_two_kvs),
    (PUT.path, increment_header_revision),
    (PUT.path, clear_prev_kv),
    (DELETE_RANGE.path, decrement_deleted_count),
    (TXN.path, flip_txn_succeeded),
    (TXN.path, drop_txn_range_kv),
    (LEASE_TTL.path, drop_lease_key),
    (HASH_KV.path, flip_hash_bit),
]


@pytest.fixture(scope="module")
def runner_factory(
    module_members: MemberFactory, etcd37_binary: Path
) -> Callable[[], DifferentialRunner]:
    """A factory for runners that compare two fresh etcd servers."""

    def make_runner(
        configure: Callable[[ServerStepRunner], None] = lambda target: None, **options: Any
    ) -> DifferentialRunner:
        members = [module_members(etcd37_binary, flags=SERVER_FLAGS) for _ in range(2)]
        start_members(members)
        tested = ServerStepRunner(members[1], **options)
        configure(tested)
        return DifferentialRunner(ServerStepRunner(members[0]), tested)

    return make_runner


def shut_down_runner(runner: DifferentialRunner) -> None:
    for target in (runner.old, runner.new):
        target.member.kill()
    runner.close()


@pytest.mark.parametrize(
    ("path", "mutate"), RESPONSE_MUTATIONS, ids=lambda value: getattr(value, "__name__", "")
)
def test_mutated_response_is_detected(
    runner_factory: Callable[..., DifferentialRunner], path: str, mutate: Mutation
) -> None:
    mutator = ResponseMutator(path, mutate)
    runner = runner_factory(calls=mutator)
    try:
        with pytest.raises(ResponseMismatchError) as raised:
            runner.run_generated_steps(RequestGenerator(7), STEP_COUNT)
        assert mutator.mutated
        assert raised.value.step is not None
        assert raised.value.step.path == path
    finally:
        shut_down_runner(runner)


class WatchEventMutator:
    """Intercepts a server's watch streams and alters the first response that contains events."""

    def __init__(self, mutate: Callable[[Any], list[Any]]) -> None:
        self.mutate = mutate
        self.mutated = False

    def install(self, target: ServerStepRunner) -> None:
        original = target.open_watch_session

        def open_patched_session() -> Any:
            session = original()
            dispatch = session._dispatch
            session._dispatch = lambda response: self._mutate_and_dispatch(dispatch, response)
            return session

        target.open_watch_session = open_patched_session

    def _mutate_and_dispatch(self, dispatch: Callable[[Any], None], response: Any) -> None:
        if self.mutated or not response.events:
            dispatch(response)
            return
        self.mutated = True
        for changed in self.mutate(response):
            dispatch(changed)


def drop_first_event(response: Any) -> list[Any]:
    del response.events[0]
    return [response]


def duplicate_watch_response(response: Any) -> list[Any]:
    return [response, response]


def increment_event_version(response: Any) -> list[Any]:
    response.events[0].kv.version += 1
    return [response]


def replace_events_with_cancellation(response: Any) -> list[Any]:
    response.ClearField("events")
    response.canceled = True
    return [response]


@pytest.mark.parametrize(
    "mutate",
    [
        drop_first_event,
        duplicate_watch_response,
        increment_event_version,
        replace_events_with_cancellation,
    ],
)
def test_mutated_watch_event_is_detected(
    runner_factory: Callable[..., DifferentialRunner],
    mutate: Callable[[Any], list[Any]],
    monkeypatch: Any,
) -> None:
    monkeypatch.setattr(watch_checker, "WAIT_SECONDS", 1.5)  # a dropped event causes a timeout
    # Watches are only compared at checkpoints, so make checkpoints frequent.
    monkeypatch.setattr("tests.interop.differential.runner.CHECKPOINT_CHUNKS", 2)
    mutator = WatchEventMutator(mutate)
    runner = runner_factory(mutator.install)
    try:
        with pytest.raises(ResponseMismatchError) as raised:
            runner.run_generated_steps(RequestGenerator(7), STEP_COUNT)
        assert mutator.mutated
        assert raised.value.step is None or raised.value.step.path in (
            WATCH_PATH,
            "",
            *METHODS_BY_PATH,
        )
    finally:
        shut_down_runner(runner)
