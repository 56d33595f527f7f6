"""Tests that a client returned by `embed.join` prefers the application's local member."""

from __future__ import annotations

import pytest

from kvorum._common.errors import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client import Client, Error
from kvorum.client.retries import RetryState
from kvorum.client.rpc_methods import PUT


def test_preferred_endpoint_is_retried_between_failovers() -> None:
    with Client(["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]) as db:
        session = db._view.session
        session.set_endpoints([endpoint.url for endpoint in session.endpoints])
        ports = []
        for _ in range(3):
            ports.append(session.endpoint.url.port)
            timeout_error = RpcError(Code.DEADLINE_EXCEEDED, "no response in time")
            with pytest.raises(Error):
                next(RetryState(session, PUT, 0.0).fail_over(timeout_error, session.endpoint))
        assert ports == [1, 2, 1]
