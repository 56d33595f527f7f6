"""Nothing holds up a renewal, and a broken connection costs at most one call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import as_completed, wait

import pytest

from harness.client_forms import ClientRunner
from harness.flaky_proxy import FlakyProxy
from harness.polling import HANG_SECONDS, wait_for
from harness.slow_dns import patch_resolver
from kvorum import OutcomeUnknown
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def relay(member: Member) -> Iterator[FlakyProxy]:
    with FlakyProxy(member.port, 0) as relay:
        yield relay


def connect(form: str, endpoint: str) -> ClientRunner:
    """Return a client that cannot bypass the relay."""
    client = ClientRunner(form, endpoint, timeout=HANG_SECONDS)
    session = client.db._view.session
    session.settings = session.settings._replace(discover_endpoints=False)
    return client


@pytest.mark.parametrize("max_streams", [1, 4])
def test_waiters_do_not_use_up_the_streams(
    kvorum_factory: Factory, form: str, max_streams: int
) -> None:
    with (
        kvorum_factory.member(max_concurrent_streams=max_streams) as member,
        connect(form, member.endpoint) as client,
    ):
        first, *others = (client.db.lock("lock") for _ in range(11))
        client.call(first.acquire)
        waiters = {client.submit(mutex.acquire): mutex for mutex in others}
        wait_for(lambda: len(client.call(first.contenders)) == 11, "all waiters")
        client.call(first.release)
        for waiter in as_completed(waiters, 60):
            client.call(waiters[waiter].release)


@pytest.mark.slow
def test_renewal_does_not_wait_behind_other_calls(relay: FlakyProxy, form: str) -> None:
    with connect(form, f"127.0.0.1:{relay.port}") as client:
        lease = client.call(client.db.lease(ttl=3).acquire)
        announcement = client.call(client.db.announce("key", "").acquire)
        relay.request_delay = 0.2  # for each 64 KB
        client.call(announcement.update, bytes(1_200_000))
        assert lease.held
        relay.clear_faults()


@pytest.mark.slow
def test_renewal_needs_no_new_connection(member: Member, form: str) -> None:
    with patch_resolver() as resolver, connect(form, f"db.test:{member.port}") as client:
        resolver.respond("db.test")
        lease = client.call(client.db.lease(ttl=4).acquire)
        resolver.stall("db.test")
        time.sleep(4)
        assert lease.held


def test_dead_connections_cost_one_call(member: Member, relay: FlakyProxy, form: str) -> None:
    with connect(form, f"127.0.0.1:{relay.port}") as client:
        db = client.db
        relay.delay = 0.05
        wait([client.submit(db.revision) for _ in range(5)] + [client.submit(db.lease().acquire)])
        relay.clear_faults()
        relay.silence_connections()
        with pytest.raises(OutcomeUnknown):
            client.call(db.with_options(timeout=0.3).put, "key", "")
        # On a dead connection, these would fail, because they must not be repeated.
        assert all(call.result() for call in [client.submit(db.put, "key", "") for _ in range(5)])


def test_errors_of_the_server_keep_the_connection(relay: FlakyProxy, form: str) -> None:
    with connect(form, f"127.0.0.1:{relay.port}") as client:
        client.call(client.db.revision)
        before = relay.clients.copy()
        assert client.submit(client.db.put, "key", "", lease=7).exception()
        client.call(client.db.revision)
        assert relay.clients == before


@pytest.mark.slow
def test_client_leaves_hanging_server_although_all_calls_are_cancelled(
    member: Member, relay: FlakyProxy
) -> None:
    with ClientRunner("async", f"127.0.0.1:{relay.port}", member.endpoint, timeout=60) as client:
        db, session = client.db, client.db._view.session
        client.call(db.revision)
        relay.delay = 60
        for seconds in (0.01, 0.01, CONNECT_TIMEOUT_SECONDS + 1):
            assert session.endpoint.url.port == relay.port
            with pytest.raises(TimeoutError):
                client.call(asyncio.wait_for, db.revision(), seconds)
        assert session.endpoint.url.port == member.port


def test_timeout_does_not_discard_working_connections(relay: FlakyProxy, form: str) -> None:
    with patch_resolver() as resolver, connect(form, f"db.test:{relay.port}") as client:
        db = client.db
        resolver.respond("db.test")
        relay.delay = 0.3
        wait([client.submit(db.revision) for _ in range(5)])
        resolver.respond("db.test", None)
        assert client.submit(db.with_options(timeout=0.1).revision).exception()
        relay.clear_faults()
        client.call(db.put, "key", "")


@pytest.mark.slow
def test_lease_survives_dead_connection(relay: FlakyProxy, form: str) -> None:
    with connect(form, f"127.0.0.1:{relay.port}") as client:
        lease = client.call(client.db.lease(ttl=4).acquire)
        wait_for(lambda: len(relay.clients) == 2, "the first renewal")
        time.sleep(0.5)
        relay.silence_connections()
        time.sleep(4)
        assert lease.held
