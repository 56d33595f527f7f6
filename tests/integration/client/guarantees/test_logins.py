"""All calls share one login, and a password does not make a client less available."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from harness.client_forms import ClientRunner
from harness.flaky_proxy import FlakyProxy
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from kvorum import AccessDenied, AsyncClient, Client
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime

LOGIN = {"user": "root", "password": "pw"}


def enable_auth(member: Member | MemberProcess) -> None:
    with Client(member.endpoint, timeout=60) as db:
        db.auth.add_user("root", password="pw")
        db.auth.grant_role("root", "root")
        db.auth.enable()


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member(bcrypt_cost=4) as member:
        enable_auth(member)
        yield member


def count_logins(member: Member) -> int:
    with urlopen(f"{member.url}/metrics") as response:
        pattern = rb'\ngrpc_server_started_total.*"Authenticate".* (\d+)'
        return int(re.findall(pattern, response.read())[0])


def test_concurrent_calls_share_one_login(member: Member, form: str) -> None:
    with ClientRunner(form, member.endpoint, timeout=60, **LOGIN) as client:
        for logins in (1, 2):
            member.pause()
            calls = [client.submit(client.db.put, "key", "") for _ in range(30)]
            member.resume()
            assert all(call.result() for call in calls)
            assert count_logins(member) == logins
            client.call(client.db.auth.change_password, "root", "pw")  # this revokes the token


def test_wrong_password_fails_only_the_calls_that_waited(member: Member, form: str) -> None:
    with ClientRunner(form, member.endpoint, timeout=60, user="root", password="new") as client:
        calls = [client.submit(client.db.revision) for _ in range(5)]
        assert {type(call.exception()) for call in calls} == {AccessDenied}
        with Client(member.endpoint, timeout=60, **LOGIN) as db:
            db.auth.change_password("root", "new")
        client.call(client.db.revision)


def test_role_that_may_only_write_can_announce(member: Member) -> None:
    with Client(member.endpoint, timeout=60, **LOGIN) as root:
        root.auth.add_role("service")
        root.auth.grant_permission("service", prefix="services/", access="write")
        root.auth.add_user("ada", password="pw")
        root.auth.grant_role("ada", "service")
        with (
            Client(member.endpoint, timeout=60, user="ada", password="pw") as db,
            db.announce("services/a", "starting") as announcement,
        ):
            announcement.update("ready")
            assert root.get("services/a", default="").text == "ready"


def test_login_that_hangs_affects_no_other_call(member: Member, form: str) -> None:
    with (
        FlakyProxy(member.port, 0) as relay,
        ClientRunner(
            form, f"127.0.0.1:{relay.port}", member.endpoint, timeout=60, **LOGIN
        ) as client,
    ):
        db = client.db
        client.call(db.auth.change_password, "root", "pw")
        relay.request_delay = 60
        db._view.session.auth.token.invalidate()
        hanging = client.submit(db.revision)
        wait_for(lambda: db._view.session.auth._logins, "the login")
        impatient = db.with_options(timeout=0.5)
        wait_for(lambda: not client.submit(impatient.put, "key", "").exception(), "a failover")
        assert not hanging.done()
        relay.is_down = True
        relay.close_connections()
        hanging.result()
        client.call(db.auth.change_password, "root", "pw")
        client.call(db.revision)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [["127.0.0.1"], ["127.0.0.1", "localhost"]])
def test_login_may_take_longer_than_any_call(
    kvorum_factory: Factory, form: str, hosts: list[str]
) -> None:
    with kvorum_factory.member(bcrypt_cost=12) as member:
        enable_auth(member)
        endpoints = [f"{host}:{member.port}" for host in hosts]
        with ClientRunner(form, endpoints, timeout=0.1, **LOGIN) as client:
            wait_for(lambda: not client.submit(client.db.revision).exception(), "a response")


def test_login_outlives_a_cancelled_call(member: Member) -> None:
    async def cancel_and_repeat() -> None:
        async with AsyncClient(member.endpoint, timeout=60, **LOGIN) as db:
            await db.revision()
            db._view.session.auth.token.invalidate()
            member.pause()
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(db.revision(), 0.02)
            member.resume()
            await db.revision()

    asyncio.run(cancel_and_repeat())
    assert count_logins(member) == 2


def test_token_from_before_a_restore_is_given_up(
    members: MemberFactory, etcd37_binary: Path
) -> None:
    """etcd refuses such a token only at the deadline, when the client has usually left."""
    etcd = members(etcd37_binary, flags=["--bcrypt-cost=4", *FAST_ELECTION_FLAGS]).start()
    with Client(etcd.endpoint, timeout=60) as db:
        db.put_many([("key", "")] * 20)
    enable_auth(etcd)
    with ClientRunner("async", etcd.endpoint, timeout=0.5, **LOGIN) as client:
        client.call(client.db.with_options(timeout=60).revision)
        etcd.kill()
        shutil.rmtree(etcd.data_dir)
        enable_auth(etcd.start())
        wait_for(lambda: not client.submit(client.db.revision).exception(), "a response")


def test_watch_with_revoked_token_on_old_etcd(members: MemberFactory, etcd35: EtcdBinaries) -> None:
    etcd = members(etcd35.etcd, flags=["--bcrypt-cost=4", *FAST_ELECTION_FLAGS]).start()
    enable_auth(etcd)
    with Client(etcd.endpoint, timeout=60, user="root", password="pw") as db:
        db.auth.change_password("root", "pw")
        with db.watch("key") as watch:
            stream: Any = watch._source
            is_old = db.cluster.status()[0].version in ("3.5.0", "3.5.1")
            assert not (is_old and db._transport.run(stream.should_request_progress()))
