"""Tests that a later failure does not hide an earlier attempt with an unknown outcome."""

from __future__ import annotations

import pytest

from kvorum.client import Client, OutcomeUnknown
from kvorum.client.rpc_methods import RETRYABLE_PUT
from kvorum.client.session import RetryState
from kvorum.common.errors import Code
from kvorum.http2.core.grpc_headers import RpcError


def test_tls_failure_after_lost_response_leaves_outcome_unknown() -> None:
    lost = RpcError(Code.UNAVAILABLE, "connection lost")
    rejected = RpcError(Code.UNAVAILABLE, "[SSL: CERTIFICATE_VERIFY_FAILED]", unprocessed=True)
    with Client(["127.0.0.1:1", "127.0.0.1:2"]) as db:
        state = RetryState(db._view.session, None, None)
        list(state.handle_failure(lost, RETRYABLE_PUT, 10.0))
        with pytest.raises(OutcomeUnknown):
            list(state.handle_failure(rejected, RETRYABLE_PUT, 10.0))
