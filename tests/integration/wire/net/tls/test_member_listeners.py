"""Tests for a member's TLS listeners, using unmodified clients."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from operator import ge
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import kvorum._member.api.tls
from harness.async_grpc_client import GrpcChannel
from harness.async_runner import poll_until
from harness.certificates import (
    CertificateAuthority,
    CertKeyPair,
    replace_cert_files,
    write_atomically,
)
from harness.embedded_member import async_test, make_member_config
from harness.free_ports import free_port
from harness.grpc_client import PUT, RANGE
from harness.polling import HANG_SECONDS
from harness.server_binaries import EtcdBinaries
from kvorum._member.config import ServerConfig, parse_urls
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.errors import StartError
from kvorum._wire.http2.core import RpcError
from kvorum._wire.net import tls_credentials
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path / "tls")


def make_mtls_config(ca: CertificateAuthority, **settings: Any) -> ServerConfig:
    """Return the configuration of a member that serves TLS and requires client certificates."""
    cert, key, _ = ca.issue("server")
    urls = parse_urls(f"https://127.0.0.1:{free_port()}")
    defaults = {
        "listen_client_urls": urls,
        "advertise_client_urls": urls,
        "cert_file": cert,
        "key_file": key,
        "trusted_ca_file": ca.ca_file,
        "client_cert_auth": True,
    }
    return make_member_config(ca.directory, **(defaults | settings))


@asynccontextmanager
async def run_member(config: ServerConfig) -> AsyncIterator[Member]:
    async with Member(config) as member:
        await poll_until(lambda: member.server.state.cluster.version)
        yield member


def make_client_credentials(ca: CertificateAuthority, pair: CertKeyPair | None) -> TlsCredentials:
    cert, key = pair[:2] if pair else ("", "")
    return TlsCredentials(TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file))


async def run_command(*command: object) -> tuple[int | None, str]:
    """Run a command and return its exit code and its combined stdout and stderr."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    text, _ = await process.communicate()
    return process.returncode, text.decode()


@async_test
async def test_etcdctl_connects_only_with_client_certificate(
    ca: CertificateAuthority, etcd35: EtcdBinaries
) -> None:
    alice = ca.issue("alice")
    config = make_mtls_config(ca)
    ctl = (etcd35.etcdctl, f"--endpoints={config.listen_client_urls[0]}", "--dial-timeout=9s")
    without_cert = (*ctl, f"--cacert={ca.ca_file}")
    as_alice = (*without_cert, f"--cert={alice.cert}", f"--key={alice.key}")
    async with run_member(config):
        assert await run_command(*as_alice, "put", "a", "1") == (0, "OK\n")
        assert await run_command(*as_alice, "get", "a") == (0, "a\n1\n")
        assert (await run_command(*as_alice, "endpoint", "health"))[0] == 0
        assert (await run_command(*without_cert, "--command-timeout=300ms", "get", "a"))[0] == 1


@async_test
async def test_all_tls_listeners_reject_revoked_or_missing_certificates(
    ca: CertificateAuthority, tmp_path: Path
) -> None:
    """GHSA-3wh4-j44w-pg92: the revocation list must apply to every TLS listener."""
    good, bad = ca.issue("good"), ca.issue("bad")
    peer, (revoked, _) = ca.issue("peer"), (bad, None)
    crl = tmp_path / "crl"
    crl.write_bytes(ca.make_crl(revoked.serial))
    urls = {
        name: parse_urls(f"https://127.0.0.1:{free_port()}")
        for name in ("http", "metrics", "peers")
    }
    unix_urls = parse_urls(f"unixs://{tmp_path}/socket")
    config = make_mtls_config(
        ca,
        listen_client_urls=(
            *parse_urls(f"https://127.0.0.1:{free_port()},http://127.0.0.1:{free_port()}"),
            *unix_urls,
        ),
        listen_client_http_urls=urls["http"],
        listen_metrics_urls=urls["metrics"],
        listen_peer_urls=urls["peers"],
        initial_advertise_peer_urls=urls["peers"],
        client_crl_file=str(crl),
        peer_cert_file=peer.cert,
        peer_key_file=peer.key,
        peer_trusted_ca_file=ca.ca_file,
        peer_crl_file=str(crl),
    )
    http_url, https_url = config.listen_client_urls[:2]

    async def get_http_status(pair: CertKeyPair | None, url: object, path: str) -> int:
        http = HttpClient(Dialer(make_client_credentials(ca, pair)))
        try:
            return (await http.request("GET", str(url), path, timeout=HANG_SECONDS)).status
        except OSError:
            return 0
        finally:
            await http.close()

    async def can_call_grpc(pair: CertKeyPair | None, **options: Any) -> bool:
        channel = GrpcChannel(
            "localhost", https_url.port, credentials=make_client_credentials(ca, pair), **options
        )
        try:
            await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())
            return True
        except RpcError:
            return False
        finally:
            await channel.close()

    async with run_member(config):
        for pair, status in ((good, 200), (bad, 0), (None, 0)):
            assert await get_http_status(pair, urls["http"][0], "/health") == status
            assert await get_http_status(pair, urls["metrics"][0], "/metrics") == status
            assert await get_http_status(pair, urls["peers"][0], "/version") == status
            assert await can_call_grpc(pair) is bool(status)
            assert await can_call_grpc(pair, path=unix_urls[0].socket_path) is bool(status)
        async with GrpcChannel("127.0.0.1", http_url.port) as channel:
            await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())


@pytest.mark.parametrize("is_error_expected", [True, False])
@async_test
async def test_reloading_continues_after_a_failure(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, is_error_expected: bool
) -> None:
    monkeypatch.setattr(kvorum._member.api.tls, "RELOAD_POLL_SECONDS", 0.01)
    monkeypatch.setattr(kvorum._member.api.tls, "lg", logger := Mock())
    good, bad, crl = ca.issue("good"), ca.issue("bad"), str(ca.directory / "crl")
    write_atomically(crl, ca.make_crl(1))
    config = make_mtls_config(ca, client_crl_file=crl)

    async def is_served(pair: CertKeyPair) -> bool:
        http = HttpClient(Dialer(make_client_credentials(ca, pair)))
        try:
            await http.request(
                "GET", str(config.listen_client_urls[0]), "/version", timeout=HANG_SECONDS
            )
            return True
        except OSError:
            return False
        finally:
            await http.close()

    async with run_member(config):
        with monkeypatch.context() as patch:
            if not is_error_expected:
                patch.setattr(tls_credentials, "read_revoked_serials", Mock(side_effect=KeyError))
            # The first integer is the list's version, for which only 1 is valid.
            write_atomically(crl, ca.make_crl(1).replace(b"\2\1\1", b"\2\1\0", 1))
            report = logger.warn if is_error_expected else logger.error
            await poll_until(lambda: report.called)
            assert await is_served(bad)
            assert report.call_count == 1
        logger.reset_mock()
        write_atomically(crl, ca.make_crl(bad.serial))
        await poll_until(lambda: logger.info.called)
        assert await is_served(good)
        assert not await is_served(bad)


@async_test
async def test_users_are_authenticated_by_certificate(
    ca: CertificateAuthority, etcd35: EtcdBinaries
) -> None:
    """If a client sends no token, the common name in its certificate is used as its user name."""
    config = make_mtls_config(ca)
    ctl = (etcd35.etcdctl, f"--endpoints={config.listen_client_urls[0]}")

    def build_etcdctl_command(name: str) -> tuple[object, ...]:
        pair = ca.issue(name)
        return (*ctl, f"--cacert={ca.ca_file}", f"--cert={pair.cert}", f"--key={pair.key}")

    root, alice, unknown_user = map(build_etcdctl_command, ("root", "alice", "nobody"))
    async with run_member(config):
        for command in (
            "user add root --no-password",
            "user grant-role root root",
            "role add reader",
            "role grant-permission reader read a",
            "user add alice --no-password",
            "user grant-role alice reader",
            "auth enable",
            "put a 1",
        ):
            assert (await run_command(*root, *command.split()))[0] == 0, command
        assert await run_command(*alice, "get", "a") == (0, "a\n1\n")
        for denied_command in ((*alice, "put", "a", "2"), (*unknown_user, "get", "a")):
            code, text = await run_command(*denied_command)
            assert code == 1
            assert "permission denied" in text


@async_test
async def test_gateway_certificate_does_not_authenticate_user(ca: CertificateAuthority) -> None:
    """CVE-2018-16886: etcd's gRPC gateway connects with its own certificate, and its clients must
    not inherit that identity."""
    config = make_mtls_config(ca)
    credentials = make_client_credentials(ca, ca.issue("root"))
    range_request = RANGE.request(key=b"k").SerializeToString()
    async with (
        run_member(config),
        GrpcChannel(
            "localhost", config.listen_client_urls[0].port, credentials=credentials
        ) as channel,
    ):
        for name, request in (
            ("UserAdd", pb.AuthUserAddRequest(name="root", options={"no_password": True})),
            ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
            ("AuthEnable", pb.AuthEnableRequest()),
        ):
            await channel.unary(f"/etcdserverpb.Auth/{name}", request.SerializeToString())
        await channel.unary(RANGE.path, range_request)
        with pytest.raises(RpcError, match="user name is empty"):
            await channel.unary(RANGE.path, range_request, metadata=[("grpcgateway-accept", "*/*")])


@pytest.mark.parametrize("shared_port", [False, True])
@async_test
async def test_http_and_grpc_are_served_with_and_without_tls(
    ca: CertificateAuthority, shared_port: bool
) -> None:
    """With TLS, HTTP requests can use HTTP/2 and any host name. Without TLS, HTTP/2 is only for
    gRPC.

    TLS and plaintext clients can share a port.
    """
    port = free_port()
    http_port = port if shared_port else free_port()
    urls = parse_urls(f"https://127.0.0.1:{port},http://127.0.0.1:{http_port}")
    config = make_mtls_config(
        ca,
        listen_client_urls=urls,
        trusted_ca_file="",
        client_cert_auth=False,
        host_whitelist=("known.example",),
    )
    http_url, https_url = urls
    curl = ("curl", "-s", "--cacert", ca.ca_file, "-w", " %{http_code} %{http_version}")
    async with run_member(config):
        for version in ("--http1.1", "--http2"):
            code, text = await run_command(*curl, version, f"{https_url}/version")
            assert (code, text.split()[-2:]) == (0, ["200", version[6:]])
        assert (await run_command(*curl, f"{http_url}/version"))[1].endswith(" 421 1.1")
        host_header = ("-H", "Host: known.example")
        assert (await run_command(*curl, *host_header, f"{http_url}/version"))[1].endswith(
            " 200 1.1"
        )
        result = await run_command(
            *curl, *host_header, "--http2-prior-knowledge", f"{http_url}/version"
        )
        assert result[1].endswith(" 415 2")
        code, _ = await run_command(*curl, f"https://127.0.0.1:{http_url.port}/version")
        # On a plaintext-only port, the TLS handshake fails immediately (curl exit code 35) instead
        # of hanging.
        assert code == (0 if shared_port else 35)
        for credentials in (None, make_client_credentials(ca, None)):
            url = http_url if credentials is None else https_url
            async with GrpcChannel("127.0.0.1", url.port, credentials=credentials) as channel:
                await channel.unary(RANGE.path, RANGE.request(key=b"k").SerializeToString())


@async_test
async def test_tls_shutdown_during_response_logs_no_errors(
    ca: CertificateAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    """The client shuts down TLS during a streamed response. The event loop must not log
    anything."""
    config = make_mtls_config(ca, trusted_ca_file="", client_cert_auth=False)
    context = ssl.create_default_context(cafile=ca.ca_file)
    body = b'{"create_request": {"key": "YQ=="}}'
    headers = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"

    def watch_and_disconnect(port: int) -> None:
        with (
            socket.create_connection(("127.0.0.1", port)) as sock,
            context.wrap_socket(sock, server_hostname="localhost") as client,
        ):
            client.sendall(headers % len(body) + body)
            assert client.recv(100).startswith(b"HTTP/1.1 200")
            with suppress(ssl.SSLError):  # more data may precede the server's close_notify
                client.unwrap()

    async with run_member(config):
        await asyncio.to_thread(watch_and_disconnect, config.listen_client_urls[0].port)
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@async_test
async def test_peer_and_metrics_ports_cannot_mix_tls_and_plaintext(
    ca: CertificateAuthority,
) -> None:
    """As in etcd, a peer or metrics port serves either TLS or plaintext, but not both."""
    port = free_port()
    pair = ca.issue("peer")
    urls = parse_urls(f"https://127.0.0.1:{port},http://127.0.0.1:{port}")
    for name in ("listen_peer_urls", "listen_metrics_urls"):
        config = make_mtls_config(
            ca, **{name: urls}, peer_cert_file=pair.cert, peer_key_file=pair.key
        )
        with pytest.raises(StartError, match="Address already in use"):
            await Member(config).start()


@pytest.mark.slow
@async_test
async def test_certificates_are_replaced_under_load(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rotate the server certificate and then the CA.

    Every request must succeed, whether the client stays connected or reconnects for each request.
    """
    monkeypatch.setattr(kvorum._member.api.tls, "RELOAD_POLL_SECONDS", 0.02)
    old_ca, new_ca = ca, CertificateAuthority(ca.directory, "new")
    first = old_ca.issue("first")
    config = make_mtls_config(old_ca, cert_file=first.cert, key_file=first.key)
    client = old_ca.issue("client")
    credentials = make_client_credentials(old_ca, client)
    port = config.listen_client_urls[0].port
    seen_serials = set()
    done = asyncio.Event()
    # There is one count per worker. Only the first worker keeps its connection open between calls.
    call_counts = [0, 0, 0, 0]

    async def generate_load(number: int) -> None:
        channel = GrpcChannel("localhost", port, credentials=credentials)
        while not done.is_set():
            message = PUT.request(key=b"k", value=b"v").SerializeToString()
            await channel.unary(PUT.path, message, timeout=HANG_SECONDS)
            call_counts[number] += 1
            transport = next(iter(channel.protocols)).transport
            seen_serials.add(int(transport.get_extra_info("peercert")["serialNumber"], 16))
            if number:
                await channel.close()
                channel = GrpcChannel("localhost", port, credentials=credentials)
        await channel.close()

    async def wait_for_calls(times: int = 1) -> None:
        goal = [count + times for count in call_counts]
        await poll_until(lambda: all(map(ge, call_counts, goal)))

    async def wait_for_client_reload() -> None:
        """Wait until the clients have reloaded their files and all handshakes with the old files
        are done."""
        await poll_until(credentials.reload_if_changed)
        await wait_for_calls()

    async with run_member(config), asyncio.TaskGroup() as workers:
        for number in range(len(call_counts)):
            workers.create_task(generate_load(number))
        await poll_until(lambda: first.serial in seen_serials)
        second = old_ca.issue("second")
        replace_cert_files(first, second)
        await poll_until(lambda: second.serial in seen_serials)
        # Rotate the CA: trust both CAs, replace the certificates, then remove the old CA.
        write_atomically(config.trusted_ca_file, old_ca.pem + new_ca.pem)
        await wait_for_client_reload()
        third = new_ca.issue("third")
        replace_cert_files(first, third)
        await poll_until(lambda: third.serial in seen_serials)
        replace_cert_files(client, new_ca.issue("fourth"))
        await wait_for_client_reload()
        write_atomically(config.trusted_ca_file, new_ca.pem)
        await wait_for_client_reload()
        await wait_for_calls(10)
        done.set()
    assert seen_serials == {first.serial, second.serial, third.serial}
