"""`Once` where one fault per call is not enough. For the rest, see `tests.integration.faults`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle
from unittest.mock import patch
from uuid import uuid4

import pytest

from harness.member_process import MemberProcess
from kvorum import Client, OutcomeUnknown, Put, QuotaExceeded, Unavailable
from kvorum._toolkit.lowlevel import get_view, run
from kvorum._toolkit.once import Fence, Once
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.operations import transactions
from kvorum.client.plan import Plan

pytestmark = pytest.mark.realtime

WRITE = Put("z", "value")


@pytest.fixture
def db(shared_server_kvorum: MemberProcess) -> Iterator[Client]:
    with Client(shared_server_kvorum.endpoint, timeout=30) as client:
        yield client.namespace(f"{uuid4()}/")


def test_server_that_refuses_every_transaction_leaves_no_doubt(db: Client) -> None:
    refusal = QuotaExceeded("as a full etcd 3.5 does")
    with patch.object(transactions, "commit", side_effect=refusal), pytest.raises(QuotaExceeded):
        run(db, Once(Fence("fence"), WRITE, witness=WRITE).commit)


def test_search_of_a_long_history_continues_in_the_next_call(db: Client) -> None:
    once = Once(Fence("fence"), WRITE, witness=WRITE)
    loss = OutcomeUnknown("the request was lost")
    with patch.object(transactions, "commit", side_effect=loss), pytest.raises(OutcomeUnknown):
        run(db, once.commit)
    for number in range(10):
        db.put(f"other/{number}", "")
    session, has_time = get_view(db).session, cycle([True, True, True, False])
    read_history = session.read_history

    def read_slowly(request: pb.WatchCreateRequest, timeout: float) -> Plan[pb.WatchResponse]:
        if not next(has_time):
            raise Unavailable("no response in time")
        response = yield from read_history(request, timeout)
        del response.events[1:]
        return response

    with patch.object(session, "read_history", read_slowly):
        for _ in range(10):
            with suppress(OutcomeUnknown):
                run(db, once.commit)
                break
    assert db.get("z") is not None
