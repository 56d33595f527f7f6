"""Promises 4 and 5: wrong addresses, servers that fail, tokens that expire."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

from kvorum import AsyncClient, Client, Denied, OutcomeUnknown, Unavailable
from kvorum.client.methods import AUTHENTICATE, MEMBER_LIST, RANGE, STATUS, WATCH
from kvorum.client.session import Endpoint, Plan, Send, Session
from kvorum.client.settings import Settings, parse_endpoint
from kvorum.common.errors import Code
from kvorum.common.h2.core.status import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing import Cluster, Factory


@pytest.fixture
def mute() -> Iterator[str]:
    """Takes connections and never says anything."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


@pytest.fixture
def full() -> Iterator[str]:
    """Does not even take them: what is sent there is dropped."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen(0)
        address = listening.getsockname()
        waiting = [socket.socket() for _ in range(3)]
        for one in waiting:
            one.setblocking(False)
            one.connect_ex(address)
        yield f"127.0.0.1:{address[1]}"
        for one in waiting:
            one.close()


CALLS: dict[str, Callable[[Client], object]] = {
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
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("address", ["mute", "full", "127.0.0.1:1", "nobody.invalid:2379"])
def test_a_wrong_address_is_told_within_the_timeout(
    request: pytest.FixtureRequest, address: str, call: str
) -> None:
    endpoint = address if ":" in address else request.getfixturevalue(address)
    with Client(endpoint, timeout=0.5) as db, pytest.raises(Unavailable):
        CALLS[call](db)


@pytest.mark.slow
def test_a_server_that_answers_is_found_behind_those_that_do_not(
    full: str, cluster: Cluster
) -> None:
    """And remembered: the others are not asked again."""
    with socket.create_server(("127.0.0.1", 0)) as mute:
        mute.setblocking(False)
        address = f"127.0.0.1:{mute.getsockname()[1]}"
        with Client(address, full, "127.0.0.1:1", cluster.endpoints[0], timeout=6) as db:
            assert db.get("a") is None
            mute.accept()[0].close()
            db.put("a", "1")
            with pytest.raises(BlockingIOError):
                mute.accept()


@pytest.mark.parametrize("with_users", [False, True])
def test_members_that_were_not_named_are_tried_as_well(cluster: Cluster, with_users: bool) -> None:
    first = cluster.members[0]
    if with_users:
        let_in_root_only(first.endpoint)
    root = ("root", "secret") if with_users else (None, None)
    with Client(first.endpoint, user=root[0], password=root[1]) as db, db.watch() as changes:
        db.put("a", "1")
        first.kill()
        db.get("a")  # a write would be in doubt if the end of the connection arrives after it
        db.put("a", "2")
        assert [changes.wait(10).entry.text for _ in range(2)] == ["1", "2"]  # type: ignore[union-attr]


def test_an_address_that_leads_to_another_cluster_is_told_nothing(
    kvorum_factory: Factory,
) -> None:
    """A member may advertise one that means something else here, such as localhost."""
    with kvorum_factory.member() as other, kvorum_factory.member() as member:
        with Client(member.endpoint, timeout=1) as db:
            db.with_options(timeout=60).put("a", "1")
            url = parse_endpoint(other.endpoint, secure=False)
            db._transport.session.endpoints.append(Endpoint(url, is_given=False))
            member.kill()
            # A write would be in doubt if the end of the connection arrives after it.
            with pytest.raises(Unavailable):
                db.get("a")
            with pytest.raises(Unavailable):
                db.put("a", "2")
        with Client(other.endpoint) as db:
            assert db.revision() == 1


PLANS: dict[str, Callable[[Session], Plan[object]]] = {
    "ask": lambda session: session.ask(RANGE, pb.RangeRequest(), 1),
    "open": lambda session: session.open(WATCH, pb.WatchRequest(), 1),
    "compacted": lambda session: session.compacted(1),
}


@pytest.mark.parametrize("plan", PLANS)
def test_the_token_is_for_addresses_that_were_checked(plan: str) -> None:
    url = parse_endpoint("localhost", secure=False)
    session = Session(Settings((url,), token="secret"))
    session.endpoint = Endpoint(url, is_given=False)  # another call has moved on to it
    first = next(PLANS[plan](session))
    assert isinstance(first, Send)
    assert not first.metadata


def test_the_members_are_asked_for_again_once_there_is_a_token() -> None:
    """A status needs none, unlike the list of members."""
    answers = {
        AUTHENTICATE.path: RpcError(Code.UNAVAILABLE, "etcdserver: no leader"),
        STATUS.path: b"",
        MEMBER_LIST.path: RpcError(Code.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    }
    session = Session(Settings((parse_endpoint("localhost", secure=False),), "root", "secret"))
    for _ in range(2):
        plan = session.ask(STATUS, pb.StatusRequest(), 1)
        asked = []
        step = next(plan)
        with suppress(StopIteration):
            while True:
                assert isinstance(step, Send)
                asked.append(step.path)
                answer = answers[step.path]
                step = plan.send(answer) if isinstance(answer, bytes) else plan.throw(answer)
        assert asked == list(answers)


def let_in_root_only(endpoint: str) -> None:
    with Client(endpoint) as db:
        db.auth.add_user("root", password="secret")
        db.auth.add_role("root")
        db.auth.grant_role("root", "root")
        db.auth.enable()


@pytest.mark.slow
def test_without_a_majority_nobody_is_told_that_he_is_nobody(kvorum_factory: Factory) -> None:
    """The member cannot log anybody in then."""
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
            with pytest.raises((Unavailable, OutcomeUnknown)):  # the login may take all the time
                db.put("a", "b")


def test_the_status_needs_no_majority(cluster: Cluster) -> None:
    first, *others = cluster.members
    with Client(first.endpoint, timeout=2) as db:
        assert len(db.cluster.status()) == 3
        for member in others:
            member.kill()
        assert [one.endpoint for one in db.cluster.status()] == [f"http://{first.endpoint}"]


def test_tokens_are_renewed_unseen(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(auth_token_ttl=1) as member:
        let_in_root_only(member.endpoint)
        with Client(member.endpoint) as db, pytest.raises(Denied):
            db.get("a")
        with Client(member.endpoint, user="root", password="secret") as db:
            db.put("a", "1")
            time.sleep(1.5)  # the token's time is up
            db.put("a", "2")
            db.auth.add_user("ada", password="x")  # the token is older than the newest change
            assert db.get("a", default="").text == "2"
            with db.watch("a") as changes:
                db.put("a", "3")
                assert changes.wait(5).entry == db.get("a")
            asyncio.run(ask(member.endpoint))
        with Client(member.endpoint, user="root", password="wrong") as db, pytest.raises(Denied):
            db.get("a")


async def ask(endpoint: str) -> None:
    async with AsyncClient(endpoint, user="root", password="secret") as db:
        assert await db.get("a") is not None
