"""Tests a member for the auth vulnerabilities that have been found in etcd and similar systems. The
tests cover published advisories, audit findings and bad input."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.auth_enabled_member import (
    FAST_AUTH_SETTINGS,
    FULL_ACCESS,
    AuthEnabledMember,
    auth_rpc,
    run_member_with_auth,
)
from harness.auth_requests import PASSWORD, READ, READWRITE, WRITE
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_member_with_config,
    to_grpc_status,
    txn_op,
    wait_for_stream_end,
)
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    LEASE_TTL,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
)
from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._member.server.authn import password_hashing
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

pytestmark = pytest.mark.realtime

PERMISSION_DENIED = to_grpc_status(errors.PermissionDenied)
INVALID_TOKEN = to_grpc_status(errors.InvalidAuthToken)
LEASE_ID = 77


async def create_watch(client: MemberClient, **fields: Any) -> pb.WatchResponse:
    stream = await client.open_stream(WATCH_PATH)
    await stream.send(pb.WatchRequest(create_request=fields).SerializeToString())
    response = await read_stream_message(stream, pb.WatchResponse)
    assert isinstance(response, pb.WatchResponse)
    return response


# Advisories


@async_test
async def test_cve_2023_32082_lease_does_not_leak_key_names(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await env.root.call(LEASE_GRANT, ID=LEASE_ID, TTL=1000)
        await env.root.call(PUT, key=b"k", lease=LEASE_ID)
        reader = await env.login("one")
        assert list((await reader.call(LEASE_TTL, ID=LEASE_ID, keys=True)).keys) == [b"k"]
        await env.root.call(PUT, key=b"secret", lease=LEASE_ID)
        assert await reader.expect_error(LEASE_TTL, ID=LEASE_ID, keys=True) == PERMISSION_DENIED
        assert (await reader.call(LEASE_TTL, ID=LEASE_ID)).grantedTTL == 1000
        assert await reader.expect_error(LEASE_LEASES) == PERMISSION_DENIED


@async_test
async def test_cve_2026_33343_nested_operations_require_permission(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        reader = await env.login("one")
        forbidden_ops = [
            txn_op("range", key=b"secret"),
            txn_op("put", key=b"k"),
            txn_op("delete_range", key=b"k"),
        ]
        for operation in forbidden_ops:
            nested = operation
            for depth in range(5):
                for branch in ("success", "failure"):
                    assert (
                        await reader.expect_error(TXN, **{branch: [nested]}) == PERMISSION_DENIED
                    ), depth
                nested = txn_op("txn", failure=[nested])
        compare = pb.Compare(key=b"k", range_end=b"\0", target=pb.Compare.VERSION)
        assert await reader.expect_error(TXN, compare=[compare]) == PERMISSION_DENIED
        assert (
            await reader.expect_error(TXN, success=[txn_op("txn", compare=[compare])])
            == PERMISSION_DENIED
        )
        await reader.call(TXN, success=[txn_op("txn", failure=[txn_op("range", key=b"k")])])


@async_test
async def test_cve_2026_44283_prev_kv_and_lease_require_permission(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        writer = await env.login("prefix")
        await env.root.call(LEASE_GRANT, ID=LEASE_ID, TTL=1000)
        put_fields = {"key": b"p/a", "lease": LEASE_ID}
        await writer.call(PUT, **put_fields)
        assert await writer.expect_error(PUT, key=b"p/a", prev_kv=True) == PERMISSION_DENIED
        assert (
            await writer.expect_error(DELETE_RANGE, key=b"p/a", prev_kv=True) == PERMISSION_DENIED
        )
        await env.root.call(PUT, key=b"secret", lease=LEASE_ID)
        for request in (
            txn_op("put", **put_fields),
            txn_op("txn", success=[txn_op("put", **put_fields)]),
        ):
            assert await writer.expect_error(TXN, success=[request]) == PERMISSION_DENIED
        assert await writer.expect_error(PUT, **put_fields) == PERMISSION_DENIED
        assert await writer.expect_error(LEASE_REVOKE, ID=LEASE_ID) == PERMISSION_DENIED
        await env.root.call(DELETE_RANGE, key=b"secret")
        await writer.call(LEASE_REVOKE, ID=LEASE_ID)


@async_test
async def test_explicit_empty_range_end_selects_only_one_key(tmp_path: Path) -> None:
    """Such a request is authorized as a single key, so it must not run as an open-ended range."""
    empty_range_end = b"\x12\0"  # encoders omit empty fields
    async with run_member_with_auth(tmp_path) as env:
        for key in (b"k", b"p/a", b"secret"):
            await env.root.call(PUT, key=key)
        reader, writer = await env.login("one"), await env.login("prefix")
        read = pb.RangeRequest(key=b"k").SerializeToString() + empty_range_end
        response = pb.RangeResponse.FromString(await reader.unary(RANGE.path, read))
        assert [kv.key for kv in response.kvs] == [b"k"]
        delete = pb.DeleteRangeRequest(key=b"p/a").SerializeToString() + empty_range_end
        reply = await writer.unary(DELETE_RANGE.path, delete)
        assert pb.DeleteRangeResponse.FromString(reply).deleted == 1


@async_test
async def test_ghsa_xg4h_open_ended_watch_requires_range_permission(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        reader, range_user = await env.login("one"), await env.login("open")
        assert not (await create_watch(reader, key=b"k")).canceled
        for end in (b"\0", b"l", b"\xff"):
            response = await create_watch(reader, key=b"k", range_end=end)
            assert (response.created, response.canceled, response.watch_id) == (True, True, -1)
            assert response.cancel_reason == (
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            )
        assert (await create_watch(reader)).canceled  # an empty key means the smallest key
        assert not (await create_watch(range_user, key=b"t", range_end=b"\0")).canceled
        assert (await create_watch(env.anonymous, key=b"k")).cancel_reason == (
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        )
        assert (await create_watch(env.client_with_token("?"), key=b"k")).cancel_reason == (
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        )


@async_test
async def test_cve_2026_33186_malformed_method_path_is_rejected(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        request = pb.PutRequest(key=b"k").SerializeToString()
        for path in ("etcdserverpb.KV/Put", "//etcdserverpb.KV/Put", "/etcdserverpb.KV//Put"):
            code, _ = await env.anonymous.expect_raw_error(path, request)
            assert code is Code.UNIMPLEMENTED, path


@async_test
async def test_cve_2021_28235_passwords_are_not_stored_or_logged(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """This also checks that the WAL contains no passwords (finding 12 of the 2020 audit), and that
    the log output contains no tokens."""
    password = "Correct-Horse-Battery"
    async with run_member_with_auth(tmp_path, log_level="debug") as env:
        await env.root.call(auth_rpc("UserAdd"), name="ann", password=password)
        token = await env.get_token("ann", password)
        assert await env.anonymous.expect_error(
            auth_rpc("Authenticate"), name="ann", password=f"{password}!"
        )
        await env.root.call(auth_rpc("UserChangePassword"), name="ann", password=f"{password}?")
        assert await env.client_with_token(token).expect_error(RANGE, key=b"k") == INVALID_TOKEN
        await env.member.server.state.backend.commit()
    output = "".join(capfd.readouterr())
    assert "ann" in output
    for secret in (password, token):
        assert secret not in output
    for path in (tmp_path / "data").rglob("*"):
        if path.is_file():
            assert password.encode() not in path.read_bytes(), path


# Token invalidation


@async_test
async def test_user_changes_affect_existing_tokens_immediately(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        reader = await env.login("one")
        await reader.call(RANGE, key=b"k")
        await env.root.call(auth_rpc("UserRevokeRole"), name="one", role="one")
        # Revoking the role takes effect immediately.
        assert await reader.expect_error(RANGE, key=b"k") == PERMISSION_DENIED
        await env.root.call(auth_rpc("UserGrantRole"), user="one", role="one")
        await reader.call(RANGE, key=b"k")
        await env.root.call(auth_rpc("UserChangePassword"), name="one", password="new")
        assert await reader.expect_error(RANGE, key=b"k") == INVALID_TOKEN
        new_client = env.client_with_token(await env.get_token("one", "new"))
        await new_client.call(RANGE, key=b"k")
        await env.root.call(auth_rpc("UserDelete"), name="one")
        assert await new_client.expect_error(RANGE, key=b"k") == INVALID_TOKEN
        await env.root.call(auth_rpc("UserAdd"), name="one", password=PASSWORD)
        # The old token is not valid for a new user with the same name.
        assert await new_client.expect_error(RANGE, key=b"k") == INVALID_TOKEN


@async_test
async def test_disabling_auth_invalidates_tokens(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        reader = await env.login("one")
        await env.root.call(auth_rpc("AuthDisable"))
        for client in (reader, env.anonymous, env.client_with_token("nonsense")):
            await client.call(PUT, key=b"secret")  # tokens are ignored while auth is disabled
        assert await env.anonymous.expect_error(
            auth_rpc("Authenticate"), name="one", password=PASSWORD
        ) == (to_grpc_status(errors.AuthNotEnabled))
        await env.anonymous.call(auth_rpc("AuthEnable"))
        assert await reader.expect_error(RANGE, key=b"k") == INVALID_TOKEN
        assert await env.root.expect_error(RANGE, key=b"k") == INVALID_TOKEN
        assert (await env.anonymous.call(auth_rpc("AuthStatus"))).enabled


@async_test
async def test_restart_invalidates_tokens_but_keeps_users(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        token = await env.get_token("one")
        config = env.member.config
        revision = env.member.server.state.auth.revision
    async with run_member_with_config(config) as (member, client):
        assert member.server.state.auth.revision == revision
        assert await client.expect_error(RANGE, key=b"k") == to_grpc_status(errors.UserEmpty)
        assert await client.new_connection(token).expect_error(RANGE, key=b"k") == INVALID_TOKEN
        login = await client.call(auth_rpc("Authenticate"), name="one", password=PASSWORD)
        await client.new_connection(login.token).call(RANGE, key=b"k")


@pytest.mark.slow
@async_test
async def test_token_expires_only_when_unused(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path, auth_token_ttl=2) as env:
        used, unused = await env.login("one"), await env.login("one")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 4.5
        while loop.time() < deadline:
            await used.call(RANGE, key=b"k")
            await asyncio.sleep(0.2)
        assert await unused.expect_error(RANGE, key=b"k") == INVALID_TOKEN
        await used.call(RANGE, key=b"k")


@async_test
async def test_unknown_token_with_future_index_is_eventually_rejected(tmp_path: Path) -> None:
    """The token might come from a log entry that has not been applied yet, so the member waits for
    a while before it rejects the token."""
    async with run_member_with_auth(tmp_path) as env:
        index = env.member.server.consensus.applier.index
        early_client = env.client_with_token(f"AbcdefghijklmnoP.{index}")
        pending_range = asyncio.ensure_future(early_client.expect_error(RANGE, key=b"k"))
        stream = await early_client.open_stream(KEEP_ALIVE_PATH)
        await stream.send(pb.LeaseKeepAliveRequest(ID=1).SerializeToString())
        await env.root.call(PUT, key=b"k")
        assert await pending_range == INVALID_TOKEN
        assert await wait_for_stream_end(stream) == INVALID_TOKEN
        assert (
            await env.client_with_token("x.99999999").expect_error(RANGE, key=b"k") == INVALID_TOKEN
        )


@async_test
async def test_write_waits_until_its_token_is_applied(tmp_path: Path) -> None:
    """Simulate a client that logs in on another member, and then uses its token on this member
    before the login has been applied here."""
    async with run_member_with_auth(tmp_path) as env:
        server = env.member.server
        index = server.consensus.applier.index
        early_client = env.client_with_token(f"early.{index}")
        put = asyncio.create_task(early_client.call(PUT, key=b"k"))
        await poll_until(lambda: server.leases.apply_waiter._waiters)
        server.state.token_config.tokens.assign("root", "early", index, server.loop.time())
        assert not put.done()
        await env.root.call(PUT, key=b"other")
        assert (await put).header.revision == 3


# Passwords


@async_test
async def test_login_does_not_reveal_which_users_exist(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed login returns the same error and takes equally long, regardless of the user name.
    (etcd returns a different error for users without a password.)

    Instead of measuring time, the test checks the bcrypt cost of each password comparison.
    """
    compared: list[bytes] = []

    def record_comparison(password: str, hashed: bytes) -> bool:
        compared.append(hashed[:7])
        return is_password(password, hashed)

    is_password = password_hashing.verify_password
    monkeypatch.setattr(password_hashing, "verify_password", record_comparison)
    async with run_member_with_auth(tmp_path, bcrypt_cost=9) as env:
        options = {"no_password": True}
        await env.root.call(auth_rpc("UserAdd"), name="nopw", options=options)
        for name in ("roleless", "nobody", "nopw", ""):
            compared.clear()
            error = await env.anonymous.expect_error(
                auth_rpc("Authenticate"), name=name, password="?"
            )
            assert error == to_grpc_status(errors.AuthFailed)
            assert compared == [b"$2a$09$"], name


@async_test
async def test_passwords_are_limited_to_72_bytes(tmp_path: Path) -> None:
    """bcrypt only uses the first 72 bytes of a password. As in etcd, setting a longer password
    fails, and any extra bytes are ignored at login."""
    async with run_member_with_auth(tmp_path) as env:
        code, text = await env.root.expect_error(
            auth_rpc("UserAdd"), name="long", password="x" * 73
        )
        assert (code, text) == (Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
        await env.root.call(auth_rpc("UserAdd"), name="long", password="x" * 72)
        await env.get_token("long", "x" * 72 + "y" * 100_000)
        error = await env.anonymous.expect_error(
            auth_rpc("Authenticate"), name="long", password="x" * 71
        )
        assert error == to_grpc_status(errors.AuthFailed)


@async_test
async def test_login_flood_does_not_stall_writes(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        # Raise the bcrypt cost after setup, so that only the password set below is slow to hash.
        env.member.server.authn.logins.hasher.cost = 12
        await env.root.call(auth_rpc("UserChangePassword"), name="roleless", password="dear")
        hashed = 0

        async def log_in() -> None:
            nonlocal hashed
            _, text = await env.anonymous.expect_error(
                auth_rpc("Authenticate"), name="roleless", password="?"
            )
            hashed += text == errors.AuthFailed.message

        flood = [asyncio.ensure_future(log_in()) for _ in range(200)]
        for _ in range(10):
            await env.root.call(PUT, key=b"k")
        assert hashed < 10, "puts (a few ms each) must not wait for hashes (200 ms each)"
        for task in flood:
            task.cancel()
        await asyncio.gather(*flood, return_exceptions=True)


@async_test
async def test_unauthorized_request_does_not_trigger_password_hashing(tmp_path: Path) -> None:
    """Hashing a password takes about 100 ms of CPU time. Unlike etcd, Kvorum does not do this work
    for unauthorized callers."""
    async with run_member_with_auth(tmp_path) as env:
        passwords = env.member.server.authn.logins.hasher
        passwords.cost = 31  # hashing at this cost would hang the test
        for client in (env.anonymous, await env.login("one")):
            for method in ("UserAdd", "UserChangePassword"):
                code, _ = await client.expect_error(auth_rpc(method), name="roleless", password="x")
                assert code in (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED)


# Streams and leases during auth changes


@async_test
async def test_enabling_auth_applies_to_open_streams(tmp_path: Path) -> None:
    """Once auth is enabled, new requests must be authenticated even if their stream was already
    open."""
    async with run_member_with_config(make_member_config(tmp_path, **FAST_AUTH_SETTINGS)) as (
        member,
        client,
    ):
        env = AuthEnabledMember(member, client, client)
        await env.add_user("root")
        await client.call(auth_rpc("UserGrantRole"), user="root", role="root")
        await client.call(LEASE_GRANT, ID=LEASE_ID, TTL=1000)
        watch_stream, keep_alive_stream = (
            await client.open_stream(WATCH_PATH),
            await client.open_stream(KEEP_ALIVE_PATH),
        )
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")).SerializeToString()
        renew = pb.LeaseKeepAliveRequest(ID=LEASE_ID).SerializeToString()
        await watch_stream.send(create)
        await keep_alive_stream.send(renew)
        assert not (await read_stream_message(watch_stream, pb.WatchResponse)).canceled
        assert (await read_stream_message(keep_alive_stream, pb.LeaseKeepAliveResponse)).TTL == 1000
        await client.call(auth_rpc("AuthEnable"))
        assert (await read_stream_message(watch_stream, pb.WatchResponse)).canceled
        await watch_stream.send(create)
        await keep_alive_stream.send(renew)
        assert (await read_stream_message(watch_stream, pb.WatchResponse)).canceled
        assert await wait_for_stream_end(keep_alive_stream) == to_grpc_status(errors.UserEmpty)


@async_test
async def test_leases_expire_with_auth_enabled(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path, heartbeat_interval=10, election_timeout=100) as env:
        await env.root.call(LEASE_GRANT, ID=LEASE_ID, TTL=1)
        await env.root.call(PUT, key=b"k", lease=LEASE_ID)
        stream = await env.root.open_stream(WATCH_PATH)
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
        await stream.send(create.SerializeToString())
        assert (await read_stream_message(stream, pb.WatchResponse)).created
        assert (await read_stream_message(stream, pb.WatchResponse)).events[
            0
        ].type == mvccpb.Event.DELETE
        assert (await env.root.call(LEASE_TTL, ID=LEASE_ID)).TTL == -1


@async_test
async def test_all_read_paths_enforce_same_permissions(tmp_path: Path) -> None:
    """Covers Range, Txn, RangeStream and Watch, with linearizable and serializable reads."""
    async with run_member_with_auth(tmp_path) as env:
        await env.add_user("reader", (READ, b"a", b"c"), (READ, b"c", b"d"), (WRITE, b"x", b"\0"))
        reader = await env.login("reader")
        cases = {
            (b"a", b""): True,
            (b"a", b"d"): True,
            (b"b\xff", b"c\0"): True,
            (b"a", b"d\0"): False,
            (b"a", b"\0"): False,
            (b"`", b"b"): False,
            (b"d", b""): False,
            (b"x", b"\0"): False,
        }
        for (key, end), allowed in cases.items():
            fields = {"key": key, "range_end": end}
            for serializable in (False, True):
                range_fields = {**fields, "serializable": serializable}
                if allowed:
                    await reader.call(RANGE, **range_fields)
                    await reader.call(TXN, success=[txn_op("range", **range_fields)])
                else:
                    assert await reader.expect_error(RANGE, **range_fields) == PERMISSION_DENIED
                    assert (
                        await reader.expect_error(TXN, success=[txn_op("range", **range_fields)])
                        == PERMISSION_DENIED
                    )
                stream = await reader.open_stream("/etcdserverpb.KV/RangeStream")
                await stream.send(pb.RangeRequest(**range_fields).SerializeToString())
                await stream.close_send()
                assert await wait_for_stream_end(stream) == (
                    (Code.OK, "") if allowed else PERMISSION_DENIED
                )
            assert (await create_watch(reader, **fields)).canceled is not allowed


@async_test
async def test_access_to_all_keys_does_not_grant_root(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await env.add_user("all", FULL_ACCESS, (READWRITE, b"\xff", b""))
        client = await env.login("all")
        await client.call(DELETE_RANGE, key=b"\0", range_end=b"\0")
        assert await client.expect_error(COMPACT, revision=1) == PERMISSION_DENIED
        assert await client.expect_error(auth_rpc("UserList")) == PERMISSION_DENIED
        assert list((await client.call(auth_rpc("UserGet"), name="all")).roles) == ["all"]
        assert len((await client.call(auth_rpc("RoleGet"), role="all")).perm) == 2


@async_test
async def test_empty_transaction_needs_no_token(tmp_path: Path) -> None:
    """As in etcd, an empty transaction succeeds without a token. An invalid token is rejected."""
    async with run_member_with_auth(tmp_path) as env:
        assert (await env.anonymous.call(TXN)).succeeded
        assert await env.client_with_token("?").expect_error(TXN) == INVALID_TOKEN
        # A nested transaction would be written to the Raft log. etcd allows this for anonymous
        # callers, but Kvorum does not.
        nested = [txn_op("txn")]
        assert await env.anonymous.expect_error(TXN, success=nested) == to_grpc_status(
            errors.UserEmpty
        )


@async_test
async def test_limits_do_not_reveal_forbidden_keys(tmp_path: Path) -> None:
    """Unauthorized callers get an auth error even if their request exceeds a limit. Otherwise, they
    could locate keys by varying the range and watching for the limit error."""
    async with run_member_with_auth(tmp_path) as env:
        await env.root.put(b"zz", bytes(1 << 20))
        compare = {"key": b"zz", "range_end": b"z{", "target": "VALUE", "result": "NOT_EQUAL"}
        compares = {"compare": [compare] * 100}
        for fields in compares, compares | {"success": [txn_op("put", key=b"zz")]}:
            assert "--max-txn-read-bytes" in (await env.root.expect_error(TXN, **fields))[1]
            assert await env.anonymous.expect_error(TXN, **fields) == to_grpc_status(
                errors.UserEmpty
            )
            for user in "roleless", "one":
                assert (
                    await (await env.login(user)).expect_error(TXN, **fields) == PERMISSION_DENIED
                )
