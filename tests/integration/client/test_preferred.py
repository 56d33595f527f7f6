"""A client of `embed.join` prefers the member that runs beside its program."""

from __future__ import annotations

import pytest

from kvorum.client import Client, Error
from kvorum.client.methods import PUT
from kvorum.client.session import Attempts
from kvorum.common.errors import Code
from kvorum.common.h2.core.status import RpcError


def test_it_tries_the_preferred_server_between_two_that_hang() -> None:
    with Client(["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]) as db:
        session = db._view.session
        session.redirect([one.url for one in session.endpoints])
        ports = []
        for _ in range(3):
            ports.append(session.endpoint.url.port)
            late = RpcError(Code.DEADLINE_EXCEEDED, "no response in time")
            with pytest.raises(Error):
                next(Attempts(session, None, None).after(late, PUT, 0.0))
        assert ports == [1, 2, 1]
