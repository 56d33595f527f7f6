"""What has gone wrong with users in etcd and its kind: each published advisory and audit finding,
and each kind of bad input, tried on a member."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.member.server.users import passwords
from tests.e2e.auth.cases import BOTH, PASSWORD, READ, WRITE
from tests.harness.embedded import Client, config_of, ending, member_on, op, read, status, story
from tests.harness.loops import until
from tests.harness.rpc import (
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
from tests.harness.users import ALL, SETTINGS, Site, auth, checking_users

DENIED = status(errors.PermissionDenied)
NOT_VALID = status(errors.InvalidAuthToken)
LEASE = 77


async def watch(client: Client, **fields: Any) -> pb.WatchResponse:
    stream = await client.stream(WATCH_PATH)
    await stream.send(pb.WatchRequest(create_request=fields).SerializeToString())  # type: ignore[arg-type]
    answer = await read(stream, pb.WatchResponse)
    assert isinstance(answer, pb.WatchResponse)
    return answer


# Advisories


@story
async def test_cve_2023_32082_the_keys_of_a_lease(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.root.call(LEASE_GRANT, ID=LEASE, TTL=1000)
        await site.root.call(PUT, key=b"k", lease=LEASE)
        one = await site.client("one")
        assert list((await one.call(LEASE_TTL, ID=LEASE, keys=True)).keys) == [b"k"]
        await site.root.call(PUT, key=b"secret", lease=LEASE)
        assert await one.error(LEASE_TTL, ID=LEASE, keys=True) == DENIED
        assert (await one.call(LEASE_TTL, ID=LEASE)).grantedTTL == 1000
        assert await one.error(LEASE_LEASES) == DENIED


@story
async def test_cve_2026_33343_nested_operations(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        one = await site.client("one")
        secret = [
            op("range", key=b"secret"),
            op("put", key=b"k"),
            op("delete_range", key=b"k"),
        ]
        for operation in secret:
            nested = operation
            for depth in range(5):
                for branch in ("success", "failure"):
                    assert await one.error(TXN, **{branch: [nested]}) == DENIED, depth
                nested = op("txn", failure=[nested])
        compare = pb.Compare(key=b"k", range_end=b"\0", target=pb.Compare.VERSION)
        assert await one.error(TXN, compare=[compare]) == DENIED
        assert await one.error(TXN, success=[op("txn", compare=[compare])]) == DENIED
        await one.call(TXN, success=[op("txn", failure=[op("range", key=b"k")])])


@story
async def test_cve_2026_44283_what_a_put_reads_and_whose_lease_it_takes(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        writer = await site.client("prefix")
        await site.root.call(LEASE_GRANT, ID=LEASE, TTL=1000)
        mine = {"key": b"p/a", "lease": LEASE}
        await writer.call(PUT, **mine)
        assert await writer.error(PUT, key=b"p/a", prev_kv=True) == DENIED
        assert await writer.error(DELETE_RANGE, key=b"p/a", prev_kv=True) == DENIED
        await site.root.call(PUT, key=b"secret", lease=LEASE)
        for request in (op("put", **mine), op("txn", success=[op("put", **mine)])):
            assert await writer.error(TXN, success=[request]) == DENIED
        assert await writer.error(PUT, **mine) == DENIED
        assert await writer.error(LEASE_REVOKE, ID=LEASE) == DENIED
        await site.root.call(DELETE_RANGE, key=b"secret")
        await writer.call(LEASE_REVOKE, ID=LEASE)


@story
async def test_ghsa_xg4h_a_watch_to_the_end_is_no_watch_of_a_key(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        one, everything = await site.client("one"), await site.client("open")
        assert not (await watch(one, key=b"k")).canceled
        for end in (b"\0", b"l", b"\xff"):
            refused = await watch(one, key=b"k", range_end=end)
            assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
            assert refused.cancel_reason == (
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            )
        assert (await watch(one)).canceled  # the empty key stands for the first one
        assert not (await watch(everything, key=b"t", range_end=b"\0")).canceled
        assert (await watch(site.nobody, key=b"k")).cancel_reason == (
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        )
        assert (await watch(site.with_token("?"), key=b"k")).cancel_reason == (
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        )


@story
async def test_cve_2026_33186_a_path_without_its_slash(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        request = pb.PutRequest(key=b"k").SerializeToString()
        for path in ("etcdserverpb.KV/Put", "//etcdserverpb.KV/Put", "/etcdserverpb.KV//Put"):
            code, _ = await site.nobody.raw_error(path, request)
            assert code is Code.UNIMPLEMENTED, path


@story
async def test_cve_2021_28235_no_password_is_kept_or_logged(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Nor does one come into the log (finding 12 of the audit of 2020), nor a token that a client
    has sent."""
    clear = "Correct-Horse-Battery"
    async with checking_users(tmp_path, log_level="debug") as site:
        await site.root.call(auth("UserAdd"), name="ann", password=clear)
        token = await site.token("ann", clear)
        assert await site.nobody.error(auth("Authenticate"), name="ann", password=f"{clear}!")
        await site.root.call(auth("UserChangePassword"), name="ann", password=f"{clear}?")
        assert await site.with_token(token).error(RANGE, key=b"k") == NOT_VALID
        await site.member.server.state.backend.commit()
    said = "".join(capfd.readouterr())
    assert "ann" in said
    for secret in (clear, token):
        assert secret not in said
    for path in (tmp_path / "data").rglob("*"):
        if path.is_file():
            assert clear.encode() not in path.read_bytes(), path


# Tokens that were good once


@story
async def test_tokens_end_with_what_they_stand_for(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        one = await site.client("one")
        await one.call(RANGE, key=b"k")
        await site.root.call(auth("UserRevokeRole"), name="one", role="one")
        assert await one.error(RANGE, key=b"k") == DENIED  # at once, with the same token
        await site.root.call(auth("UserGrantRole"), user="one", role="one")
        await one.call(RANGE, key=b"k")
        await site.root.call(auth("UserChangePassword"), name="one", password="new")
        assert await one.error(RANGE, key=b"k") == NOT_VALID
        again = site.with_token(await site.token("one", "new"))
        await again.call(RANGE, key=b"k")
        await site.root.call(auth("UserDelete"), name="one")
        assert await again.error(RANGE, key=b"k") == NOT_VALID
        await site.root.call(auth("UserAdd"), name="one", password=PASSWORD)
        assert await again.error(RANGE, key=b"k") == NOT_VALID  # somebody else of that name


@story
async def test_tokens_end_when_users_are_not_checked_any_more(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        one = await site.client("one")
        await site.root.call(auth("AuthDisable"))
        for client in (one, site.nobody, site.with_token("nonsense")):
            await client.call(PUT, key=b"secret")  # whatever token it has
        assert await site.nobody.error(auth("Authenticate"), name="one", password=PASSWORD) == (
            status(errors.AuthNotEnabled)
        )
        await site.nobody.call(auth("AuthEnable"))
        assert await one.error(RANGE, key=b"k") == NOT_VALID
        assert await site.root.error(RANGE, key=b"k") == NOT_VALID
        assert (await site.nobody.call(auth("AuthStatus"))).enabled


@story
async def test_a_restart_forgets_tokens_and_nothing_else(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        token = await site.token("one")
        config = site.member.config
        revision = site.member.server.state.auth.revision
    async with member_on(config) as (member, client):
        assert member.server.state.auth.revision == revision
        assert await client.error(RANGE, key=b"k") == status(errors.UserEmpty)
        assert await client.another(token).error(RANGE, key=b"k") == NOT_VALID
        again = await client.call(auth("Authenticate"), name="one", password=PASSWORD)
        await client.another(again.token).call(RANGE, key=b"k")


@pytest.mark.slow
@story
async def test_an_unused_token_expires_and_a_used_one_does_not(tmp_path: Path) -> None:
    async with checking_users(tmp_path, auth_token_ttl=2) as site:
        used, unused = await site.client("one"), await site.client("one")
        loop = asyncio.get_running_loop()
        until = loop.time() + 4.5
        while loop.time() < until:
            await used.call(RANGE, key=b"k")
            await asyncio.sleep(0.2)
        assert await unused.error(RANGE, key=b"k") == NOT_VALID
        await used.call(RANGE, key=b"k")


@story
async def test_a_token_that_no_member_knows_yet(tmp_path: Path) -> None:
    """It may come from an entry that is not applied here, so it is waited for; not for ever."""
    async with checking_users(tmp_path) as site:
        index = site.member.server.consensus.applier.index
        early = site.with_token(f"AbcdefghijklmnoP.{index}")
        asking = asyncio.ensure_future(early.error(RANGE, key=b"k"))
        stream = await early.stream(KEEP_ALIVE_PATH)
        await stream.send(pb.LeaseKeepAliveRequest(ID=1).SerializeToString())
        await site.root.call(PUT, key=b"k")
        assert await asking == NOT_VALID
        assert await ending(stream) == NOT_VALID
        assert await site.with_token("x.99999999").error(RANGE, key=b"k") == NOT_VALID


@story
async def test_a_token_that_is_known_a_moment_later_is_good_for_writes(tmp_path: Path) -> None:
    """Another member has given it, and this one has yet to apply the login."""
    async with checking_users(tmp_path) as site:
        server = site.member.server
        index = server.consensus.applier.index
        early = site.with_token(f"early.{index}")
        put = asyncio.create_task(early.call(PUT, key=b"k"))
        await until(lambda: server.cluster_work.leases.catch_up._waiters)
        server.state.token_kind.tokens.assign("root", "early", index, server.loop.time())
        assert not put.done()
        await site.root.call(PUT, key=b"other")
        assert (await put).header.revision == 3


# Passwords


@story
async def test_nobody_can_find_out_which_users_there_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By the answer, which etcd has another one of for users without a password, or by its time,
    which goes by the cost in the hash that the password is compared with."""
    compared: list[bytes] = []

    def compare(password: str, hashed: bytes) -> bool:
        compared.append(hashed[:7])
        return is_password(password, hashed)

    is_password = passwords.is_password
    monkeypatch.setattr(passwords, "is_password", compare)
    async with checking_users(tmp_path, bcrypt_cost=9) as site:
        options = {"no_password": True}
        await site.root.call(auth("UserAdd"), name="nopw", options=options)
        for name in ("roleless", "nobody", "nopw", ""):
            compared.clear()
            answer = await site.nobody.error(auth("Authenticate"), name=name, password="?")
            assert answer == status(errors.AuthFailed)
            assert compared == [b"$2a$09$"], name


@story
async def test_a_long_password(tmp_path: Path) -> None:
    """bcrypt takes 72 bytes. A longer one is refused where it is set, and not cut; where one is
    given to log in, what is too much does not count: both as in etcd."""
    async with checking_users(tmp_path) as site:
        code, text = await site.root.error(auth("UserAdd"), name="long", password="x" * 73)
        assert (code, text) == (Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
        await site.root.call(auth("UserAdd"), name="long", password="x" * 72)
        await site.token("long", "x" * 72 + "y" * 100_000)
        wrong = await site.nobody.error(auth("Authenticate"), name="long", password="x" * 71)
        assert wrong == status(errors.AuthFailed)


@story
async def test_a_flood_of_logins_stalls_nobody(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        site.member.server.users.logins.passwords.cost = 12  # for this one, and not for all users
        await site.root.call(auth("UserChangePassword"), name="roleless", password="dear")
        hashed = 0

        async def log_in() -> None:
            nonlocal hashed
            _, text = await site.nobody.error(auth("Authenticate"), name="roleless", password="?")
            hashed += text == errors.AuthFailed.message

        flood = [asyncio.ensure_future(log_in()) for _ in range(200)]
        for _ in range(10):
            await site.root.call(PUT, key=b"k")
        assert hashed < 10, "one takes a fifth of a second, a put a few thousandths"
        for each in flood:
            each.cancel()
        await asyncio.gather(*flood, return_exceptions=True)


@story
async def test_a_stranger_has_no_password_hashed(tmp_path: Path) -> None:
    """It costs a hundred milliseconds of a processor, which etcd spends for anybody."""
    async with checking_users(tmp_path) as site:
        passwords = site.member.server.users.logins.passwords
        passwords.cost = 31  # an hour
        for client in (site.nobody, await site.client("one")):
            for method in ("UserAdd", "UserChangePassword"):
                code, _ = await client.error(auth(method), name="roleless", password="x")
                assert code in (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED)


# Things that go on while users change


@story
async def test_a_watch_goes_on_without_its_right(tmp_path: Path) -> None:
    """As in etcd: who may watch is asked once, when the watch is created."""
    async with checking_users(tmp_path) as site:
        one = await site.client("one")
        stream = await one.stream(WATCH_PATH)
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
        await stream.send(create.SerializeToString())
        assert not (await read(stream, pb.WatchResponse)).canceled
        await site.root.call(auth("UserDelete"), name="one")
        await site.root.call(PUT, key=b"k", value=b"1")
        assert (await read(stream, pb.WatchResponse)).events[0].kv.value == b"1"
        await stream.send(create.SerializeToString())
        assert (await read(stream, pb.WatchResponse)).canceled


@story
async def test_what_was_begun_before_users_were_checked(tmp_path: Path) -> None:
    """Streams that stand are asked anew, too."""
    async with member_on(config_of(tmp_path, **SETTINGS)) as (member, client):
        site = Site(member, client, client)
        await site.add_user("root")
        await client.call(auth("UserGrantRole"), user="root", role="root")
        await client.call(LEASE_GRANT, ID=LEASE, TTL=1000)
        watching, renewing = await client.stream(WATCH_PATH), await client.stream(KEEP_ALIVE_PATH)
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")).SerializeToString()
        renew = pb.LeaseKeepAliveRequest(ID=LEASE).SerializeToString()
        await watching.send(create)
        await renewing.send(renew)
        assert not (await read(watching, pb.WatchResponse)).canceled
        assert (await read(renewing, pb.LeaseKeepAliveResponse)).TTL == 1000
        await client.call(auth("AuthEnable"))
        await watching.send(create)
        await renewing.send(renew)
        assert (await read(watching, pb.WatchResponse)).canceled
        assert await ending(renewing) == status(errors.UserEmpty)


@story
async def test_leases_end_while_users_are_checked(tmp_path: Path) -> None:
    async with checking_users(tmp_path, heartbeat_interval=10, election_timeout=100) as site:
        await site.root.call(LEASE_GRANT, ID=LEASE, TTL=1)
        await site.root.call(PUT, key=b"k", lease=LEASE)
        stream = await site.root.stream(WATCH_PATH)
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
        await stream.send(create.SerializeToString())
        assert (await read(stream, pb.WatchResponse)).created
        assert (await read(stream, pb.WatchResponse)).events[0].type == mvccpb.Event.DELETE
        assert (await site.root.call(LEASE_TTL, ID=LEASE)).TTL == -1


@story
async def test_the_same_answer_at_every_door(tmp_path: Path) -> None:
    """Plain, in a transaction, serializable or not, as a stream, as a watch."""
    async with checking_users(tmp_path) as site:
        await site.add_user("reader", (READ, b"a", b"c"), (READ, b"c", b"d"), (WRITE, b"x", b"\0"))
        reader = await site.client("reader")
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
                ranged = {**fields, "serializable": serializable}
                if allowed:
                    await reader.call(RANGE, **ranged)
                    await reader.call(TXN, success=[op("range", **ranged)])
                else:
                    assert await reader.error(RANGE, **ranged) == DENIED
                    assert await reader.error(TXN, success=[op("range", **ranged)]) == DENIED
                stream = await reader.stream("/etcdserverpb.KV/RangeStream")
                await stream.send(pb.RangeRequest(**ranged).SerializeToString())
                await stream.end()
                assert await ending(stream) == ((Code.OK, "") if allowed else DENIED)
            assert (await watch(reader, **fields)).canceled is not allowed


@story
async def test_a_role_for_everything_is_not_the_role_root(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await site.add_user("all", ALL, (BOTH, b"\xff", b""))
        client = await site.client("all")
        await client.call(DELETE_RANGE, key=b"\0", range_end=b"\0")
        assert await client.error(COMPACT, revision=1) == DENIED
        assert await client.error(auth("UserList")) == DENIED
        assert list((await client.call(auth("UserGet"), name="all")).roles) == ["all"]
        assert len((await client.call(auth("RoleGet"), role="all")).perm) == 2


@story
async def test_an_empty_transaction_is_nobodys_secret(tmp_path: Path) -> None:
    """It touches nothing, and is answered as etcd does; but not to a wrong token."""
    async with checking_users(tmp_path) as site:
        assert (await site.nobody.call(TXN)).succeeded
        assert await site.with_token("?").error(TXN) == NOT_VALID
        nested = [op("txn")]  # this one goes through the log, which etcd lets everybody use
        assert await site.nobody.error(TXN, success=nested) == status(errors.UserEmpty)


@story
async def test_limits_do_not_reveal_forbidden_keys(tmp_path: Path) -> None:
    """Otherwise, the error would tell on which side of a bound a key is."""
    async with checking_users(tmp_path) as site:
        await site.root.call(TXN, success=[op("put", key=b"zz%d" % n) for n in range(100)])
        compares = {"compare": [{"key": b"zz", "range_end": b"z{"}] * 101}
        long_value = {"key": b"zz", "range_end": b"z{", "target": "VALUE", "value": bytes(400_000)}
        writes = {"success": [op("put", key=b"zz")]}
        for fields in compares, compares | writes, {"compare": [long_value]}:
            assert "at most" in (await site.root.error(TXN, **fields))[1]
            assert await site.nobody.error(TXN, **fields) == status(errors.UserEmpty)
            for user in "roleless", "one":
                assert await (await site.client(user)).error(TXN, **fields) == DENIED
