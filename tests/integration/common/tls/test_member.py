"""A member that serves by TLS, seen by unmodified clients."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from operator import ge
from pathlib import Path
from typing import Any

import pytest

import kvorum.member.api.security
from kvorum.common.config import ServerConfig, parse_urls
from kvorum.common.h2.core import RpcError
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.tls.rules import Rules
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.errors import StartError
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority, Pair, put, replace
from tests.harness.channels import Channel
from tests.harness.embedded import config_of, story
from tests.harness.loops import until
from tests.harness.ports import free_port
from tests.harness.rpc import PUT, RANGE


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "tls")


def secure_config(authority: Authority, **settings: Any) -> ServerConfig:
    """A member with a certificate that wants those of its clients, too."""
    cert, key, _ = authority.issue("server")
    urls = parse_urls(f"https://127.0.0.1:{free_port()}")
    defaults = {
        "listen_client_urls": urls,
        "advertise_client_urls": urls,
        "cert_file": cert,
        "key_file": key,
        "trusted_ca_file": authority.ca,
        "client_cert_auth": True,
    }
    return config_of(authority.folder, **(defaults | settings))


@asynccontextmanager
async def serving(config: ServerConfig) -> AsyncIterator[Member]:
    async with Member(config) as member:
        await until(lambda: member.server.state.cluster.version)
        yield member


def as_client(authority: Authority, pair: Pair | None) -> Credentials:
    cert, key = pair[:2] if pair else ("", "")
    return Credentials(Rules(cert_file=cert, key_file=key, ca_file=authority.ca))


async def output(*command: object) -> tuple[int | None, str]:
    """The exit code of a program and all that it said."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    text, _ = await process.communicate()
    return process.returncode, text.decode()


@story
async def test_etcdctl(authority: Authority, reference: Binaries) -> None:
    alice = authority.issue("alice")
    config = secure_config(authority)
    ctl = (reference.etcdctl, f"--endpoints={config.listen_client_urls[0]}", "--dial-timeout=9s")
    trusting = (*ctl, f"--cacert={authority.ca}")
    known = (*trusting, f"--cert={alice.cert}", f"--key={alice.key}")
    async with serving(config):
        assert await output(*known, "put", "a", "1") == (0, "OK\n")
        assert await output(*known, "get", "a") == (0, "a\n1\n")
        assert (await output(*known, "endpoint", "health"))[0] == 0
        assert (await output(*trusting, "--command-timeout=300ms", "get", "a"))[0] == 1


@story
async def test_all_listeners_have_the_same_rules(authority: Authority, tmp_path: Path) -> None:
    """GHSA-3wh4-j44w-pg92: a list of the revoked must hold wherever there is TLS."""
    good, bad = authority.issue("good"), authority.issue("bad")
    peer, (revoked, _) = authority.issue("peer"), (bad, None)
    crl = tmp_path / "crl"
    crl.write_bytes(authority.revoke(revoked.serial))
    urls = {
        name: parse_urls(f"https://127.0.0.1:{free_port()}")
        for name in ("http", "metrics", "peers")
    }
    socket = parse_urls(f"unixs://{tmp_path}/socket")
    config = secure_config(
        authority,
        listen_client_urls=(
            *parse_urls(f"https://127.0.0.1:{free_port()},http://127.0.0.1:{free_port()}"),
            *socket,
        ),
        listen_client_http_urls=urls["http"],
        listen_metrics_urls=urls["metrics"],
        listen_peer_urls=urls["peers"],
        initial_advertise_peer_urls=urls["peers"],
        client_crl_file=str(crl),
        peer_cert_file=peer.cert,
        peer_key_file=peer.key,
        peer_trusted_ca_file=authority.ca,
        peer_crl_file=str(crl),
    )
    plain, secure = config.listen_client_urls[:2]

    async def get(pair: Pair | None, url: object, path: str) -> int:
        http = HttpClient(Dialer(as_client(authority, pair)))
        try:
            return (await http.request("GET", str(url), path, timeout=9.0)).status
        except OSError:
            return 0
        finally:
            await http.close()

    async def ask(pair: Pair | None, **where: Any) -> bool:
        channel = Channel("localhost", secure.port, credentials=as_client(authority, pair), **where)
        try:
            await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())
            return True
        except RpcError:
            return False
        finally:
            await channel.close()

    async with serving(config):
        for pair, status in ((good, 200), (bad, 0), (None, 0)):
            assert await get(pair, urls["http"][0], "/health") == status
            assert await get(pair, urls["metrics"][0], "/metrics") == status
            assert await get(pair, urls["peers"][0], "/version") == status
            assert await ask(pair) is bool(status)
            assert await ask(pair, path=socket[0].socket_path) is bool(status)
        async with Channel("127.0.0.1", plain.port) as channel:
            await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())


@story
async def test_users_by_their_certificates(authority: Authority, reference: Binaries) -> None:
    """Whoever has no token is whom the certificate names."""
    config = secure_config(authority)
    ctl = (reference.etcdctl, f"--endpoints={config.listen_client_urls[0]}")

    def known_as(name: str) -> tuple[object, ...]:
        pair = authority.issue(name)
        return (*ctl, f"--cacert={authority.ca}", f"--cert={pair.cert}", f"--key={pair.key}")

    root, alice, nobody = map(known_as, ("root", "alice", "nobody"))
    async with serving(config):
        for step in (
            "user add root --no-password",
            "user grant-role root root",
            "role add reader",
            "role grant-permission reader read a",
            "user add alice --no-password",
            "user grant-role alice reader",
            "auth enable",
            "put a 1",
        ):
            assert (await output(*root, *step.split()))[0] == 0, step
        assert await output(*alice, "get", "a") == (0, "a\n1\n")
        for refused in ((*alice, "put", "a", "2"), (*nobody, "get", "a")):
            code, text = await output(*refused)
            assert code == 1
            assert "permission denied" in text


@story
async def test_a_gateways_certificate_names_nobody(authority: Authority) -> None:
    """CVE-2018-16886: an etcd gateway in front of the member connects with a certificate of its
    own, and speaks for clients who have none."""
    config = secure_config(authority)
    own = as_client(authority, authority.issue("root"))
    question = RANGE.request(key=b"k").SerializeToString()
    async with (
        serving(config),
        Channel("localhost", config.listen_client_urls[0].port, credentials=own) as channel,
    ):
        for name, request in (
            ("UserAdd", pb.AuthUserAddRequest(name="root", options={"no_password": True})),
            ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
            ("AuthEnable", pb.AuthEnableRequest()),
        ):
            await channel.unary(f"/etcdserverpb.Auth/{name}", request.SerializeToString())
        await channel.unary(RANGE.path, question)
        with pytest.raises(RpcError, match="user name is empty"):
            await channel.unary(RANGE.path, question, metadata=[("grpcgateway-accept", "*/*")])


@pytest.mark.parametrize("shared", [False, True])
@story
async def test_http_beside_grpc(authority: Authority, shared: bool) -> None:
    """By TLS over HTTP/2 too, and for whatever host name; without it HTTP/2 is gRPC's. Both kinds
    of clients may have one port."""
    port = free_port()
    other = port if shared else free_port()
    both = parse_urls(f"https://127.0.0.1:{port},http://127.0.0.1:{other}")
    config = secure_config(
        authority,
        listen_client_urls=both,
        trusted_ca_file="",
        client_cert_auth=False,
        host_whitelist=("known.example",),
    )
    plain, secure = both
    curl = ("curl", "-s", "--cacert", authority.ca, "-w", " %{http_code} %{http_version}")
    async with serving(config):
        for version in ("--http1.1", "--http2"):
            code, text = await output(*curl, version, f"{secure}/version")
            assert (code, text.split()[-2:]) == (0, ["200", version[6:]])
        assert (await output(*curl, f"{plain}/version"))[1].endswith(" 421 1.1")
        known = ("-H", "Host: known.example")
        assert (await output(*curl, *known, f"{plain}/version"))[1].endswith(" 200 1.1")
        answer = await output(*curl, *known, "--http2-prior-knowledge", f"{plain}/version")
        assert answer[1].endswith(" 415 2")
        code, _ = await output(*curl, f"https://127.0.0.1:{plain.port}/version")
        assert code == (0 if shared else 35)  # an error at once, not a wait
        for credentials in (None, as_client(authority, None)):
            where = plain if credentials is None else secure
            async with Channel("127.0.0.1", where.port, credentials=credentials) as channel:
                await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())


@story
async def test_a_client_that_ends_its_connection_meanwhile(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """Its answer is under way. Event loops have nothing to complain of."""
    config = secure_config(authority, trusted_ca_file="", client_cert_auth=False)
    context = ssl.create_default_context(cafile=authority.ca)
    body = b'{"create_request": {"key": "YQ=="}}'
    head = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"

    def watch_and_leave(port: int) -> None:
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname="localhost") as client,
        ):
            client.sendall(head % len(body) + body)
            assert client.recv(100).startswith(b"HTTP/1.1 200")
            with suppress(ssl.SSLError):  # more of the answer comes before the server's own end
                client.unwrap()

    async with serving(config):
        await asyncio.to_thread(watch_and_leave, config.listen_client_urls[0].port)
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@story
async def test_peers_have_one_kind_of_address(authority: Authority) -> None:
    """As in etcd. So have metrics."""
    port = free_port()
    pair = authority.issue("peer")
    urls = parse_urls(f"https://127.0.0.1:{port},http://127.0.0.1:{port}")
    for name in ("listen_peer_urls", "listen_metrics_urls"):
        config = secure_config(
            authority, **{name: urls}, peer_cert_file=pair.cert, peer_key_file=pair.key
        )
        with pytest.raises(StartError, match="Address already in use"):
            await Member(config).start()


@pytest.mark.slow
@story
async def test_certificates_are_replaced_under_load(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """First the server's, then the authority behind all of them, without one failed request: of
    clients that stay connected, and of those that connect anew each time."""
    monkeypatch.setattr(kvorum.member.api.security, "LOOK_SECONDS", 0.02)
    old, new = authority, Authority(authority.folder, "new")
    first = old.issue("first")
    config = secure_config(old, cert_file=first.cert, key_file=first.key)
    client = old.issue("client")
    credentials = as_client(old, client)
    port = config.listen_client_urls[0].port
    served = set()
    done = asyncio.Event()
    calls = [0, 0, 0, 0]  # of each who makes load; the first stays connected

    async def load(number: int) -> None:
        channel = Channel("localhost", port, credentials=credentials)
        while not done.is_set():
            message = PUT.request(key=b"k", value=b"v").SerializeToString()
            await channel.unary(PUT.path, message, timeout=20.0)
            calls[number] += 1
            link = next(iter(channel.links)).transport
            served.add(int(link.get_extra_info("peercert")["serialNumber"], 16))
            if number:
                await channel.close()
                channel = Channel("localhost", port, credentials=credentials)
        await channel.close()

    async def all_call(times: int = 1) -> None:
        goal = [so_far + times for so_far in calls]
        await until(lambda: all(map(ge, calls, goal)))

    async def clients_follow() -> None:
        """They have taken up their changed files, and no connection is left that had begun with
        the former ones and is not through yet."""
        await until(credentials.look)
        await all_call()

    async with serving(config), asyncio.TaskGroup() as load_makers:
        for number in range(len(calls)):
            load_makers.create_task(load(number))
        await until(lambda: first.serial in served)
        second = old.issue("second")
        replace(first, second)
        await until(lambda: second.serial in served)
        # The authority: first both are trusted, then certificates change, then the old one goes.
        put(config.trusted_ca_file, old.pem + new.pem)
        await clients_follow()
        third = new.issue("third")
        replace(first, third)
        await until(lambda: third.serial in served)
        replace(client, new.issue("fourth"))
        await clients_follow()
        put(config.trusted_ca_file, new.pem)
        await clients_follow()
        await all_call(10)
        done.set()
    assert served == {first.serial, second.serial, third.serial}
