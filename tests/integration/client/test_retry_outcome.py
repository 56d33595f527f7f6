"""Tests how a call ends after failed attempts: in time, and without hiding an unknown outcome."""

from __future__ import annotations

import math
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client import Client, InvalidRequest, OutcomeUnknown, Unavailable
from kvorum.client.plan import Endpoint
from kvorum.client.retries import RetryState
from kvorum.client.rpc_methods import RANGE, RETRYABLE_PUT, TXN, RpcMethod


@pytest.mark.parametrize(
    "rejected",
    [
        RpcError(Code.UNAVAILABLE, "[SSL: CERTIFICATE_VERIFY_FAILED]", unprocessed=True),
        RpcError(Code.PERMISSION_DENIED, "etcdserver: permission denied"),
        RpcError(Code.NOT_FOUND, "etcdserver: requested lease not found"),
    ],
)
def test_rejection_after_lost_response_leaves_outcome_unknown(rejected: RpcError) -> None:
    with Client(["127.0.0.1:1", "127.0.0.1:2"]) as db:
        session = db._view.session
        state = RetryState(session, RETRYABLE_PUT, math.inf)
        list(state.fail_over(RpcError(Code.UNAVAILABLE, "connection lost"), session.endpoint))
        with pytest.raises(OutcomeUnknown):
            list(state.fail_over(rejected, session.endpoint))


def _fail_once(method: RpcMethod[Any], error: RpcError) -> None:
    with Client("127.0.0.1:1") as db:
        session = db._view.session
        list(RetryState(session, method, math.inf).fail_over(error, session.endpoint))


@pytest.mark.parametrize(
    ("code", "message"),
    [
        *(
            (error.code, error.message)
            for error in (
                errors.ExecutedButResponseTooLarge,
                errors.ExecutedButResponseDropped,
                errors.AppliedButResponseCorrupt,
            )
        ),
        (Code.RESOURCE_EXHAUSTED, "grpc: trying to send message larger than max (9 vs. 8)"),
        (
            Code.RESOURCE_EXHAUSTED,
            "stream terminated by RST_STREAM with error code: FLOW_CONTROL_ERROR",
        ),
        (Code.UNKNOWN, "unexpected HTTP status code received from server: 500"),
        (Code.UNKNOWN, "the response has no grpc-status"),
    ],
)
def test_failed_response_does_not_say_that_write_was_refused(code: Code, message: str) -> None:
    with pytest.raises(OutcomeUnknown):
        _fail_once(TXN, RpcError(code, message))
    with pytest.raises(InvalidRequest):
        _fail_once(RANGE, RpcError(code, message))


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (Code.RESOURCE_EXHAUSTED, "grpc: received message larger than max (9 vs. 8)"),
        (Code.RESOURCE_EXHAUSTED, "trying to send message larger than max (9 vs. 8)"),
        (Code.UNKNOWN, "unexpected HTTP status code received from server: 413"),
    ],
)
def test_refused_write_is_invalid(code: Code, message: str) -> None:
    with pytest.raises(InvalidRequest):
        _fail_once(TXN, RpcError(code, message))


def test_overdue_call_stops_verifying_advertised_addresses() -> None:
    """Concurrent calls also change the current server, so a call may never reach a verified one."""
    with Client("127.0.0.1:1") as db:
        session = db._view.session
        advertised = [Endpoint(session.endpoint.url, is_configured=False) for _ in range(2)]
        session.endpoints += advertised
        session.endpoint = advertised[0]
        plan = RetryState(session, RETRYABLE_PUT, 0.0).prepare_attempt(leaderless=False)
        next(plan)
        with pytest.raises(Unavailable, match=":1: no response in time"):
            plan.throw(RpcError(Code.DEADLINE_EXCEEDED, "context deadline exceeded"))
