"""Tests for how the client handles unreachable addresses, failing servers and expiring auth
tokens."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator

import pytest

from harness.polling import HANG_SECONDS
from kvorum import AccessDenied, AsyncClient, Client, Unavailable
from kvorum._common.errors import Code, MemoryBudgetExhausted
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.blocking.transport import Transport
from kvorum.client.plan import Endpoint, Plan, RpcAttemptStep
from kvorum.client.rpc_methods import AUTHENTICATE, MEMBER_LIST, RANGE, STATUS, WATCH
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import ClientSettings, parse_endpoint
from kvorum.testing import Cluster, Factory


@pytest.fixture
def silent_endpoint() -> Iterator[str]:
    """An endpoint that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def blackhole_endpoint() -> Iterator[str]:
    """An endpoint whose listen backlog is full, so connection attempts are dropped."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        address = listener.getsockname()
        pending = [socket.socket() for _ in range(3)]
        for sock in pending:
            sock.setblocking(False)
            sock.connect_ex(address)
        yield f"127.0.0.1:{address[1]}"
        for sock in pending:
            sock.close()


CLIENT_CALLS: dict[str, Callable[[Client], object]] = {
    "get": lambda db: db.get("a"),
    "put": lambda db: db.put("a", ""),
    "ttl": lambda db: db.put("a", "", ttl=5),
    "range": lambda db: list(db.range()),
    "watch": lambda db: next(db.watch()),
    "leaders": lambda db: next(db.leaders("a")),
    "lock": lambda db: db.lock("a").__enter__(),
    "mirror": lambda db: db.mirror().__enter__(),
    "announce": lambda db: db.announce("a", "").__enter__(),
    "status": lambda db: db.cluster.status(),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CLIENT_CALLS)
@pytest.mark.parametrize(
    "address", ["silent_endpoint", "blackhole_endpoint", "127.0.0.1:1", "nobody.invalid:2379"]
)
def test_unreachable_address_fails_within_timeout(
    request: pytest.FixtureRequest, address: str, call: str
) -> None:
    endpoint = address if ":" in address else request.getfixturevalue(address)
    with Client(endpoint, timeout=0.5) as db, pytest.raises(Unavailable):
        CLIENT_CALLS[call](db)


@pytest.mark.slow
def test_client_skips_unresponsive_endpoints(blackhole_endpoint: str, cluster: Cluster) -> None:
    """The client remembers the working endpoint and does not retry the others."""
    with socket.create_server(("127.0.0.1", 0)) as silent_listener:
        silent_listener.setblocking(False)
        address = f"127.0.0.1:{silent_listener.getsockname()[1]}"
        with Client(
            address, blackhole_endpoint, "127.0.0.1:1", cluster.endpoints[0], timeout=6
        ) as db:
            assert db.get("a") is None
            silent_listener.accept()[0].close()
            db.put("a", "1")
            with pytest.raises(BlockingIOError):
                silent_listener.accept()


@pytest.mark.realtime
@pytest.mark.parametrize("with_auth", [False, True])
def test_client_fails_over_to_discovered_members(cluster: Cluster, with_auth: bool) -> None:
    first = cluster.members[0]
    if with_auth:
        enable_auth_with_root_user(first.endpoint)
    login = ("root", "secret") if with_auth else (None, None)
    with Client(first.endpoint, user=login[0], password=login[1]) as db, db.watch() as changes:
        db.put("a", "1")
        first.kill()
        # Use a read to make the client notice the lost connection. A write sent on that connection
        # would have an unknown outcome.
        db.get("a")
        db.put("a", "2")
        assert [changes.wait(HANG_SECONDS).entry.text for _ in range(2)] == ["1", "2"]


@pytest.mark.realtime
def test_client_does_not_use_discovered_address_of_another_cluster(
    kvorum_factory: Factory,
) -> None:
    """A member might advertise an address such as localhost. On the client's machine, that address
    can belong to a different server."""
    with kvorum_factory.member() as other, kvorum_factory.member() as member:
        with Client(member.endpoint, timeout=1) as db:
            db.with_options(timeout=60).put("a", "1")
            url = parse_endpoint(other.endpoint, secure=False)
            db._transport.session.endpoints.append(Endpoint(url, is_configured=False))
            member.kill()
            # Use a read to make the client notice the lost connection. A write sent on that
            # connection would have an unknown outcome.
            with pytest.raises(Unavailable):
                db.get("a")
            with pytest.raises(Unavailable):
                db.put("a", "2")
        with Client(other.endpoint) as db:
            assert db.revision() == 1


SESSION_PLANS: dict[str, Callable[[SharedConnectionState], Plan[object]]] = {
    "call": lambda session: session.call(RANGE, pb.RangeRequest(), 1),
    "open": lambda session: session.open_stream(WATCH, pb.WatchRequest(), 1),
    "compacted": lambda session: session.fetch_compact_revision(1),
}


@pytest.mark.parametrize("plan", SESSION_PLANS)
def test_token_is_not_sent_to_unverified_address(plan: str) -> None:
    url = parse_endpoint("localhost", secure=False)
    session = SharedConnectionState(ClientSettings((url,), token="secret"))
    # Simulate another call that has switched the session to a discovered endpoint.
    session.endpoint = Endpoint(url, is_configured=False)
    first_step = next(SESSION_PLANS[plan](session))
    assert isinstance(first_step, RpcAttemptStep)
    assert not first_step.metadata


def test_member_discovery_is_retried_after_failed_login() -> None:
    """After a failed login, Status succeeds because it needs no auth token, but MemberList fails.
    The next call must try MemberList again."""
    responses = {
        AUTHENTICATE.path: RpcError(Code.UNAVAILABLE, "etcdserver: no leader"),
        STATUS.path: b"",
        MEMBER_LIST.path: RpcError(Code.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    }
    session = SharedConnectionState(
        ClientSettings((parse_endpoint("localhost", secure=False),), "root", "secret")
    )
    requested = []

    def send(step: RpcAttemptStep) -> bytes:
        requested.append(step.path)
        if isinstance(response := responses[step.path], RpcError):
            raise response
        return response

    transport = Transport(session)
    transport._send = send
    for _ in range(2):
        transport.run(session.call(STATUS, pb.StatusRequest(), 60))
    assert requested == 2 * list(responses)


def enable_auth_with_root_user(endpoint: str) -> None:
    with Client(endpoint) as db:
        db.auth.add_user("root", password="secret")
        db.auth.add_role("root")
        db.auth.grant_role("root", "root")
        db.auth.enable()


@pytest.mark.slow
def test_quorum_loss_is_not_reported_as_auth_error(kvorum_factory: Factory) -> None:
    """A member cannot authenticate users without a quorum. The client must report this as an
    availability problem, not as bad credentials."""
    with kvorum_factory.cluster(3, bcrypt_cost=4) as cluster:
        with Client(cluster.endpoints) as db:
            db.auth.add_user("root", password="pw")
            db.auth.grant_role("root", "root")
            db.auth.enable()
        first, *others = cluster.members
        for member in others:
            member.kill()
        with Client(first.endpoint, user="root", password="pw", timeout=2.0) as db:
            with pytest.raises(Unavailable):
                db.cluster.members()
            with pytest.raises(Unavailable):
                db.put("a", "b")


@pytest.mark.realtime
def test_status_works_without_quorum(cluster: Cluster) -> None:
    first, *others = cluster.members
    with Client(first.endpoint, timeout=2) as db:
        assert len(db.cluster.status()) == 3
        for member in others:
            member.kill()
        assert [status.endpoint for status in db.cluster.status()] == [f"http://{first.endpoint}"]


@pytest.mark.realtime
def test_tokens_are_renewed_transparently(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(auth_token_ttl=1) as member:
        enable_auth_with_root_user(member.endpoint)
        with Client(member.endpoint) as db, pytest.raises(AccessDenied):
            db.get("a")
        with Client(member.endpoint, user="root", password="secret") as db:
            db.put("a", "1")
            time.sleep(1.5)  # let the token expire
            db.put("a", "2")
            # Adding a user increments the auth revision, which makes the client's token stale.
            db.auth.add_user("ada", password="x")
            assert db.get("a", default="").text == "2"
            with db.watch("a") as changes:
                db.put("a", "3")
                assert changes.wait(HANG_SECONDS).entry == db.get("a")
            asyncio.run(read_with_async_client(member.endpoint))
        with (
            Client(member.endpoint, user="root", password="wrong") as db,
            pytest.raises(AccessDenied),
        ):
            db.get("a")


async def read_with_async_client(endpoint: str) -> None:
    async with AsyncClient(endpoint, user="root", password="secret") as db:
        assert await db.get("a") is not None


def test_read_is_retried_if_member_has_no_memory_for_it() -> None:
    session = SharedConnectionState(ClientSettings((parse_endpoint("localhost", secure=False),)))
    plan = session.call(STATUS, pb.StatusRequest(), 60)
    next(plan)
    assert plan.throw(RpcError(MemoryBudgetExhausted.code, MemoryBudgetExhausted.message))
