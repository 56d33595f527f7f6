"""Whoever loses a permission stops receiving values, and nobody else does."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import kvorum
from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test, poll_until
from harness.auth_requests import PASSWORD
from harness.certificates import CertificateAuthority
from harness.embedded_member import (
    make_inprocess_member,
    make_member_config,
    read_stream_message,
    wait_for_stream_end,
)
from harness.free_ports import free_port
from harness.inprocess_cluster import run_inprocess_cluster
from harness.member_process import MemberFactory
from kvorum._common.errors import Code
from kvorum._member.api.rpc.watch import WatchService
from kvorum._member.server.responses import chunked_reads
from kvorum._wire.http2.core import RpcError
from kvorum._wire.net.tls_credentials import TlsConfig, TlsCredentials
from kvorum._wire.net.urls import parse_urls
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member
from kvorum.integrations.settings import live
from tests.e2e.auth.permission_changes import (
    CHANGES,
    DENIED,
    ENABLE,
    KEY,
    OTHER_KEY,
    PREFIX,
    PREFIX_END,
    SECRET,
    SETUP,
    Change,
    add_user,
    apply_as_root,
    grant_role,
    put,
    revoke_role,
)
from tests.integration.member.api.gateway import test_streams as gateway
from tests.integration.member.api.gateway.test_websocket_framing import TEXT, build_client_frame
from tests.integration.member.cluster import test_snapshot_catchup as catchup
from tests.integration.operations.proxy.proxy_harness import (
    RPCS_BY_NAME,
    WatchStream,
    create_proxy_process,
)

pytestmark = pytest.mark.realtime

NO_USER = "etcdserver: user name is empty"
ENABLING = Change([ENABLE], NO_USER, keeps_other_key=False)
ENDED = "ended without a reason"
NAME = PREFIX.rstrip(b"/")

Outcome = Callable[[], Awaitable[bytes | str]]
"""Waits for the next value that a client receives, or for the reason why it receives no more."""


@dataclass
class Setup:
    """A member with the users of `SETUP`. Clients connect to ``port``."""

    member: Member
    port: int
    stack: AsyncExitStack
    ca: CertificateAuthority | None
    token: str = ""
    """The token of the last login."""

    async def apply(self, *requests: Any) -> None:
        await apply_as_root(self.member.server, *requests)

    async def connect(self, user: str) -> GrpcChannel:
        """Log in, unless authentication is disabled."""
        options: dict[str, Any] = {}
        if self.ca:
            cert, key, _ = self.ca.issue(user)
            config = TlsConfig(ca_file=self.ca.ca_file, cert_file=cert, key_file=key)
            options["credentials"] = TlsCredentials(config)
        elif self.member.server.state.auth.enabled:
            async with GrpcChannel("127.0.0.1", self.port) as client:
                login = await call(client, "Authenticate", name=user, password=PASSWORD)
            self.token = login.token
            options["metadata"] = [("token", login.token)]
        return await self.stack.enter_async_context(GrpcChannel("127.0.0.1", self.port, **options))

    async def wait_for_watchers(self, count: int) -> None:
        await poll_until(lambda: self.member.server.state.hub.watcher_total == count)


@asynccontextmanager
async def run_setup(directory: Path, login: str = "simple token") -> AsyncIterator[Setup]:
    settings: dict[str, Any] = {"bcrypt_cost": 4}
    ca = CertificateAuthority(directory / "tls") if login == "certificate" else None
    if ca:
        cert, key, _ = ca.issue("server")
        settings["listen_client_urls"] = parse_urls(f"https://127.0.0.1:{free_port()}")
        settings |= {"cert_file": cert, "key_file": key}
        settings |= {"trusted_ca_file": ca.ca_file, "client_cert_auth": True}
    elif login == "jwt":
        (directory / "key").write_text("k" * 32)
        settings["auth_token"] = f"jwt,sign-method=HS256,priv-key={directory / 'key'}"
    config = make_member_config(directory, **settings)
    async with make_inprocess_member(config) as member, AsyncExitStack() as stack:
        await apply_as_root(member.server, *SETUP, put(KEY, b"old"))
        if login != "none":
            await apply_as_root(member.server, ENABLE)
        yield Setup(member, config.listen_client_urls[0].port, stack, ca)


async def call(client: GrpcChannel, method: str, /, **fields: Any) -> Any:
    rpc: Any = RPCS_BY_NAME[method]
    return await client.call(rpc, **fields)


async def start_stream(client: GrpcChannel, method: str, /, **fields: Any) -> Any:
    rpc = RPCS_BY_NAME[method]
    stream = await client.open_stream(rpc.path)
    stream.rpc.send_and_half_close(rpc.request(**fields).SerializeToString())
    return stream


# Ways to receive values


async def open_watch_stream(client: GrpcChannel) -> WatchStream:
    return WatchStream(await client.open_stream(RPCS_BY_NAME["Watch"].path))


def get_outcome(response: pb.WatchResponse) -> bytes | str:
    if response.canceled:
        return response.cancel_reason.partition("desc = ")[2]
    return response.events[-1].kv.value


async def watch(client: GrpcChannel, **fields: Any) -> Outcome:
    stream = await open_watch_stream(client)
    assert not (await stream.create_watch(PREFIX, range_end=PREFIX_END, **fields)).canceled

    async def receive() -> bytes | str:
        return get_outcome(await stream.receive())

    return receive


async def watch_through_gateway(setup: Setup, *, websocket: bool) -> Outcome:
    keys = {"key": PREFIX, "range_end": PREFIX_END}
    request = {"create_request": {name: base64.b64encode(k).decode() for name, k in keys.items()}}
    headers = f"authorization: {setup.token}\r\n" if setup.token else ""
    if websocket:
        headers = f"sec-websocket-protocol: Bearer, {setup.token}\r\n" if setup.token else ""
        reader, writer = await gateway.send_request(
            setup.member, "/v3/watch", None, gateway.UPGRADE_HEADERS + headers, "GET"
        )
        writer.write(build_client_frame(TEXT, json.dumps(request).encode()))
    else:
        reader, writer = await gateway.send_request(setup.member, "/v3/watch", request, headers)
    setup.stack.callback(writer.close)
    await gateway.read_headers(reader)

    async def read_result() -> Any:
        if websocket:
            return json.loads(await gateway.read_frame(reader))["result"]
        return (await gateway.read_json_chunk(reader))["result"]

    async def receive() -> bytes | str:
        result = await read_result()
        if result.get("canceled"):
            return str(result["cancel_reason"].partition("desc = ")[2])
        return base64.b64decode(result["events"][0]["kv"]["value"])

    assert "canceled" not in await read_result()
    return receive


async def observe(client: GrpcChannel) -> Outcome:
    stream = await start_stream(client, "Observe", name=NAME)

    async def receive() -> bytes | str:
        response = await read_stream_message(stream, RPCS_BY_NAME["Observe"].response)
        return response.kv.value if response else ENDED

    assert await receive() == b"old"
    return receive


async def check_change(setup: Setup, change: Change, *, direct: bool = True) -> None:
    """Open every kind of watch, and apply the change in one batch with a write."""
    bob, ada = await setup.connect("bob"), await setup.connect("ada")
    next_revision = setup.member.server.state.store.rev + 1
    receivers = {
        "watch": await watch(ada),
        "watch with a start": await watch(ada, start_revision=next_revision, prev_kv=True),
    }
    if direct and not setup.ca:
        receivers["gateway"] = await watch_through_gateway(setup, websocket=False)
        receivers["websocket"] = await watch_through_gateway(setup, websocket=True)
    observer, bystander = await observe(ada), await watch(bob)
    shared = await open_watch_stream(ada)
    await shared.create_watch(OTHER_KEY, watch_id=1)
    await shared.create_watch(PREFIX, range_end=PREFIX_END, watch_id=2)
    # The proxy merges identical watches of one user. Without authentication, all have the same.
    merged = 0 if direct else 2 if change is ENABLING else 1
    await setup.wait_for_watchers(len(receivers) + 4 - merged)

    await setup.apply(*change.requests, put(KEY, SECRET), put(OTHER_KEY, b"other"))

    expected = change.error or SECRET
    outcomes = {name: await receive() for name, receive in receivers.items()}
    assert outcomes == dict.fromkeys(receivers, expected)
    assert await observer() == (ENDED if change.error else SECRET)
    assert await bystander() == (NO_USER if change is ENABLING else SECRET)
    responses = await shared.receive(), await shared.receive()
    assert {response.watch_id: get_outcome(response) for response in responses} == {
        1: b"other" if change.keeps_other_key else change.error,
        2: expected,
    }


@pytest.mark.parametrize(
    "login",
    [
        "simple token",
        pytest.param("jwt", marks=pytest.mark.slow),
        pytest.param("certificate", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("name", CHANGES)
@async_test
async def test_values_stop_exactly_if_the_permission_is_lost(
    tmp_path: Path, name: str, login: str
) -> None:
    async with run_setup(tmp_path, login) as setup:
        await check_change(setup, CHANGES[name])


@async_test
async def test_enabling_auth_ends_anonymous_watches(tmp_path: Path) -> None:
    async with run_setup(tmp_path, "none") as setup:
        await check_change(setup, ENABLING)


@async_test
async def test_enabling_auth_keeps_the_watch_of_a_permitted_certificate(tmp_path: Path) -> None:
    async with run_setup(tmp_path, "certificate") as setup:
        await setup.apply(*CHANGES["auth disabled"].requests)
        deleted, permitted = [await watch(await setup.connect(user)) for user in ("ada", "bob")]
        await setup.apply(ENABLE, put(KEY, SECRET))
        assert (await deleted(), await permitted()) == (DENIED, SECRET)


@async_test
async def test_expired_token_ends_nothing(tmp_path: Path) -> None:
    async with run_setup(tmp_path) as setup:
        ada = await setup.connect("ada")
        watcher, observer = await watch(ada), await observe(ada)
        authenticator = setup.member.server.authn.authenticator
        authenticator.tick()
        authenticator.tokens.remove_expired(authenticator.clock() + 10**6)
        with pytest.raises(RpcError, match="invalid auth token"):
            await call(ada, "Range", key=KEY)
        await setup.apply(grant_role("ada", "all"), put(PREFIX + b"2", SECRET))
        assert await watcher() == SECRET
        await setup.apply(("delete_range", pb.DeleteRangeRequest(key=KEY)))
        assert await observer() == SECRET, "the next leader"


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@pytest.mark.parametrize("name", ["permission narrowed", "new password"])
@async_test
async def test_waiting_lock_ends_with_the_permission(
    tmp_path: Path, method: str, name: str
) -> None:
    async with run_setup(tmp_path) as setup:
        waiting = asyncio.create_task(call(await setup.connect("ada"), method, name=NAME))
        await setup.wait_for_watchers(2)
        await setup.apply(*CHANGES[name].requests)
        if CHANGES[name].error:
            with pytest.raises(RpcError, match=DENIED):
                await waiting
        else:
            await setup.apply(("delete_range", pb.DeleteRangeRequest(key=KEY)))
            await waiting


# Calls that are behind


@pytest.mark.interpreted_only
@pytest.mark.parametrize("name", ["user replaced", "role revoked", "new password", "enabling"])
@async_test
async def test_read_that_waits_for_its_turn_is_checked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    change = CHANGES.get(name, ENABLING)
    async with run_setup(tmp_path, "none" if change is ENABLING else "simple token") as setup:
        ada, reads = await setup.connect("ada"), setup.member.server.state.chunked_reads
        keys: Any = {"key": PREFIX, "range_end": PREFIX_END, "sort_target": pb.RangeRequest.VALUE}
        with monkeypatch.context() as patch:
            patch.setattr(chunked_reads, "INLINE_SECONDS", 0)
            patch.setattr(chunked_reads, "MAX_CONCURRENT_READS", 0)
            calls = asyncio.gather(
                call(ada, "Range", **keys),
                call(ada, "Txn", success=[{"request_range": keys}]),
                return_exceptions=True,
            )
            stream = await start_stream(ada, "RangeStream", key=PREFIX, range_end=PREFIX_END)
            await poll_until(lambda: sum(map(len, reads._waiting.values())) == 3)
            await setup.apply(*change.requests, put(KEY, SECRET))
        reads._activate_queued_reads()
        for result in await calls:
            assert (change.error or SECRET.decode()) in str(result)
        # As in etcd, any change fails a RangeStream.
        assert (await wait_for_stream_end(stream))[0] != Code.OK


async def write_more_than_buffers_hold(setup: Setup) -> None:
    for _ in range(40):
        await setup.apply(put(KEY, bytes(1 << 20)))


async def check_slow_watch(setup: Setup, wait_until_behind: Callable[[], Awaitable[None]]) -> None:
    stream = await open_watch_stream(await setup.connect("ada"))
    await stream.create_watch(PREFIX, range_end=PREFIX_END, start_revision=1)
    stream.call.rpc.pause_reading()
    await write_more_than_buffers_hold(setup)
    await wait_until_behind()
    await setup.apply(revoke_role("ada", "team"), put(KEY, SECRET))
    stream.call.rpc.resume_reading()
    while isinstance(outcome := get_outcome(await stream.receive()), bytes):
        assert outcome != SECRET
    assert outcome == DENIED
    assert not (await stream.create_watch(OTHER_KEY)).canceled


@pytest.mark.slow
@async_test
async def test_watch_that_catches_up_ends(tmp_path: Path) -> None:
    async with run_setup(tmp_path) as setup:
        hub = setup.member.server.state.hub
        await check_slow_watch(setup, lambda: poll_until(lambda: hub.slow_watcher_total))


@pytest.mark.slow
@pytest.mark.parametrize("is_revoked", [True, False])
@async_test
async def test_snapshot_ends_with_the_root_role(tmp_path: Path, is_revoked: bool) -> None:
    async with run_setup(tmp_path) as setup:
        await setup.apply(grant_role("ada", "root"))
        await write_more_than_buffers_hold(setup)
        stream = await start_stream(await setup.connect("ada"), "Snapshot")
        await stream.recv()
        stream.rpc.pause_reading()
        await setup.apply(*CHANGES["new password"].requests)
        await setup.apply(revoke_role("ada", "root" if is_revoked else "team"))
        stream.rpc.resume_reading()
        assert (await wait_for_stream_end(stream))[1] == (DENIED if is_revoked else "")


# Other members, and the proxy


@pytest.mark.slow
@pytest.mark.interpreted_only
@pytest.mark.parametrize("in_snapshot", [False, True], ids=["log", "snapshot"])
@pytest.mark.parametrize("name", CHANGES)
@async_test
async def test_change_reaches_a_follower(tmp_path: Path, name: str, in_snapshot: bool) -> None:
    async with run_inprocess_cluster(tmp_path, **catchup.SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        follower = cluster.get_followers(leader)[0]
        await apply_as_root(leader.server, *SETUP, ENABLE)
        await cluster.wait_for_same_state()
        tokens, clock = follower.server.authn.authenticator.tokens, follower.server.loop.time
        sent: list[bytes] = []
        rpc = Mock(token=tokens.assign("ada", "prefix", 0, clock()), send=sent.append)  # type: ignore[arg-type]
        WatchService(follower.server).watch(rpc)
        create = pb.WatchCreateRequest(key=PREFIX, range_end=PREFIX_END)
        rpc.on_message(pb.WatchRequest(create_request=create).SerializeToString())
        index, snapshots = follower.server.consensus.applier.index, len(cluster.network.snapshots)
        if in_snapshot:
            cluster.network.isolate(follower.id)
        await apply_as_root(leader.server, *CHANGES[name].requests, put(KEY, SECRET))
        while in_snapshot and leader.server.maintenance.snapshots.storage.first_index() < index + 9:
            await apply_as_root(leader.server, *[put(b"filler", b"")] * 20)
        cluster.network.heal()
        await poll_until(lambda: len(sent) > 1)
        assert get_outcome(pb.WatchResponse.FromString(sent[1])) == (CHANGES[name].error or SECRET)
        assert not in_snapshot or len(cluster.network.snapshots) > snapshots


@asynccontextmanager
async def run_setup_with_proxy(
    directory: Path, members: MemberFactory, login: str = "simple token"
) -> AsyncIterator[Setup]:
    async with run_setup(directory, login) as setup:
        proxy = create_proxy_process(members, "grpc-proxy", f"--endpoints=127.0.0.1:{setup.port}")
        await asyncio.to_thread(proxy.start)
        setup.port = proxy.client_port
        yield setup
        assert "Traceback" not in proxy.log_text(), proxy.log_tail()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*CHANGES, "enabling"])
@async_test
async def test_change_reaches_the_proxy(tmp_path: Path, members: MemberFactory, name: str) -> None:
    change = CHANGES.get(name, ENABLING)
    login = "none" if change is ENABLING else "simple token"
    async with run_setup_with_proxy(tmp_path, members, login) as setup:
        read = partial(call, await setup.connect("ada"), "Range", key=KEY, serializable=True)
        await read()
        await check_change(setup, change, direct=False)
        if change.error:
            with suppress(RpcError):  # the cache may still have the earlier response
                assert (await read()).kvs[0].value == b"old"


@pytest.mark.slow
@async_test
async def test_proxy_ends_a_watch_that_waits_for_its_client(
    tmp_path: Path, members: MemberFactory
) -> None:
    async with run_setup_with_proxy(tmp_path, members) as setup:
        await check_slow_watch(setup, partial(setup.wait_for_watchers, 0))


@pytest.mark.slow
@async_test
async def test_proxy_does_not_confuse_users_of_the_same_name(
    tmp_path: Path, members: MemberFactory
) -> None:
    """The watch of the deleted user has no feed that could be ended, and later looks for one."""
    async with run_setup_with_proxy(tmp_path, members) as setup:
        deleted = await open_watch_stream(await setup.connect("ada"))
        await deleted.create_watch(PREFIX, range_end=PREFIX_END)
        deleted.call.rpc.pause_reading()
        await write_more_than_buffers_hold(setup)
        await setup.wait_for_watchers(0)
        await setup.apply(*CHANGES["user deleted"].requests, *add_user("ada", "team"))
        await watch(await setup.connect("ada"))
        await setup.apply(put(KEY, SECRET))
        deleted.call.rpc.resume_reading()
        with pytest.raises(RpcError, match="invalid auth token"):  # noqa: PT012
            while True:
                assert get_outcome(await deleted.receive()) != SECRET


@pytest.mark.slow
@async_test
async def test_proxy_merges_logins_only_if_no_user_has_changed_between_them(
    tmp_path: Path, members: MemberFactory
) -> None:
    """Otherwise, the name may belong to another user."""
    async with run_setup_with_proxy(tmp_path, members) as setup:
        receivers = [await watch(await setup.connect("ada")) for _ in range(2)]
        await setup.apply(*add_user("cy"))
        receivers.append(await watch(await setup.connect("ada")))
        await setup.apply(put(KEY, SECRET))
        assert [await receive() for receive in receivers] == [SECRET] * 3
        assert setup.member.server.state.hub.watcher_total == 2


# The Python client


@dataclass
class Settings:
    color: str = "red"


@pytest.mark.parametrize("name", ["user replaced", "role revoked"])
@async_test
async def test_client_reports_the_loss(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    async with (
        run_setup(tmp_path) as setup,
        kvorum.AsyncClient(f"127.0.0.1:{setup.port}", user="ada", password=PASSWORD) as db,
        db.watch(prefix="team/") as changes,
        db.mirror(prefix="team/") as mirror,
        live(db, "team/settings", Settings, default=Settings()) as settings,
    ):
        write = put(b"team/settings", b'{"color": "secret"}')
        await setup.apply(*CHANGES[name].requests, write)
        with pytest.raises(kvorum.AccessDenied):
            await anext(changes)
        await poll_until(lambda: caplog.text.count("no longer kept up to date: AccessDenied") == 2)
        with pytest.raises(kvorum.AccessDenied):
            len(mirror)
        assert settings.value == Settings()


@async_test
async def test_client_with_a_password_continues_when_auth_is_enabled(tmp_path: Path) -> None:
    async with (
        run_setup(tmp_path, "none") as setup,
        kvorum.AsyncClient(f"127.0.0.1:{setup.port}", user="ada", password=PASSWORD) as db,
        db.watch(prefix="team/") as changes,
    ):
        await setup.apply(ENABLE, put(KEY, SECRET))
        entry = (await anext(changes)).entry
        assert entry is not None
        assert entry.value == SECRET
