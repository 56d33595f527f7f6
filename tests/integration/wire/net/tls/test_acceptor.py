"""Tests for the TLS acceptor: which clients it admits, and how it limits the resources that
rejected clients can consume."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop
from cryptography.x509.oid import ExtendedKeyUsageOID

from harness.async_runner import async_test, run_async
from harness.certificates import CertificateAuthority
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.tls import acceptor, handshake_errors
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL

pytestmark = pytest.mark.realtime

LOOP_FACTORIES = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}


class EchoProtocol(asyncio.Protocol):
    """Echoes received data. Runs on connections that the acceptor has admitted."""

    transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class RecordingLogger:
    """A logger that stores its records for inspection."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []
        self.record_added = asyncio.Event()

    def warn(self, msg: str, **fields: Any) -> None:
        self.records.append({"msg": msg, **fields})
        self.record_added.set()

    debug = warn

    async def wait_for_record(self) -> dict[str, Any]:
        while not self.records:
            self.record_added.clear()
            await self.record_added.wait()
        return self.records.pop(0)


class TlsEchoServer:
    """A TLS echo server with a certificate issued by `ca`."""

    def __init__(self, ca: CertificateAuthority, tls_config: TlsConfig, **options: Any) -> None:
        self.ca = ca
        self.acceptor = TlsAcceptor(
            TlsCredentials(tls_config, server_side=True), "client", **options
        )
        self.logger = RecordingLogger()
        self.port = 0

    async def open_tcp_connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def try_echo(
        self, *key_pair: str, configure: Callable[[ssl.SSLContext], Any] | None = None
    ) -> bytes:
        """Connect with the given certificate and key, send ``b"word"``, and return the response.

        Return empty bytes if the connection is rejected.
        """
        context = ssl.create_default_context(cafile=self.ca.ca_file)
        if key_pair:
            context.load_cert_chain(*key_pair)
        if configure is not None:
            configure(context)
        writer = None
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=context)
            writer.write(b"word")
            return await reader.read(100)
        except OSError:
            return b""
        finally:
            if writer is not None:
                writer.transport.abort()


@asynccontextmanager
async def run_tls_echo_server(
    ca: CertificateAuthority,
    monkeypatch: pytest.MonkeyPatch,
    options: Any = None,
    **tls_options: Any,
) -> AsyncIterator[TlsEchoServer]:
    cert, key, _ = ca.issue("server")
    echo_server = TlsEchoServer(
        ca,
        TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file, **tls_options),
        **(options or {}),
    )
    monkeypatch.setattr(handshake_errors, "lg", echo_server.logger)
    server = await asyncio.get_running_loop().create_server(
        echo_server.acceptor.wrap_protocol_factory(EchoProtocol, lambda transport: True),
        "127.0.0.1",
        0,
    )
    echo_server.port = server.sockets[0].getsockname()[1]
    try:
        yield echo_server
    finally:
        server.close()
        echo_server.acceptor.close()


async def wait_for_close(reader: asyncio.StreamReader) -> None:
    """Wait until the other side has closed the connection."""
    with suppress(ConnectionResetError):
        await reader.read()


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path)


@pytest.mark.parametrize("loop", LOOP_FACTORIES)
@pytest.mark.slow
def test_valid_client_is_accepted(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, loop: str
) -> None:
    """The first application data arrives in the same packet as the end of the handshake."""

    async def run_scenario() -> None:
        client = ca.issue("client")[:2]
        async with run_tls_echo_server(ca, monkeypatch) as echo_server:
            for _ in range(3):
                assert await echo_server.try_echo(*client) == b"word"
            attempts = [echo_server.try_echo(*client) for _ in range(50)]
            assert await asyncio.gather(*attempts) == [b"word"] * 50
            assert echo_server.logger.records == []

    run_async(run_scenario(), loop=LOOP_FACTORIES[loop])


def use_unsupported_cipher(context: ssl.SSLContext) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("AES256-SHA")


def use_old_tls_versions(context: ssl.SSLContext) -> None:
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = ssl.TLSVersion.TLSv1
    context.maximum_version = ssl.TLSVersion.TLSv1_1


def create_intermediate_ca(ca: CertificateAuthority, name: str) -> CertificateAuthority:
    return CertificateAuthority(ca.directory, name, parent=ca)


UNKNOWN_CA_ERROR = "signed by unknown authority"
REJECTED_CLIENT_CASES: dict[str, tuple[Callable[[CertificateAuthority], Any], str, str]] = {
    "no certificate": (lambda ca: (), "client didn't provide a certificate", "must present"),
    "expired": (lambda ca: ca.issue("c", days=10), "has expired or is not yet valid", "renew"),
    "not yet valid": (
        lambda ca: ca.issue("c", age=-1),
        "has expired or is not yet valid",
        "clocks",
    ),
    "untrusted CA": (
        lambda ca: CertificateAuthority(ca.directory, "b").issue("c"),
        UNKNOWN_CA_ERROR,
        "--trusted-ca-file",
    ),
    "self-signed": (
        lambda ca: CertificateAuthority(ca.directory, "b").export_ca_cert_and_key(),
        UNKNOWN_CA_ERROR,
        "--trusted-ca-file",
    ),
    "for servers only": (
        lambda ca: ca.issue("c", purposes=[ExtendedKeyUsageOID.SERVER_AUTH]),
        "incompatible key usage",
        "clientAuth",
    ),
}


@pytest.mark.parametrize("case", REJECTED_CLIENT_CASES)
@async_test
async def test_invalid_client_certificate_is_rejected(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """The rejection is logged with etcd's message and a hint on how to fix the problem."""
    issue_certificate, error, hint = REJECTED_CLIENT_CASES[case]
    key_pair = issue_certificate(ca)[:2]
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        assert await echo_server.try_echo(*key_pair) == b""
        record = await echo_server.logger.wait_for_record()
        assert record["msg"] == "rejected connection on client endpoint"
        assert record["remote_addr"].startswith("127.0.0.1:")
        assert error in record["error"]
        assert hint in record["hint"]


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1")
@pytest.mark.parametrize(
    ("configure", "error"),
    [
        (use_unsupported_cipher, "tls: no cipher suite supported by both client and server"),
        (use_old_tls_versions, "tls: client offered only unsupported versions"),
    ],
)
@async_test
async def test_old_ciphers_and_versions_are_rejected(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, configure: Any, error: str
) -> None:
    client = ca.issue("client")[:2]
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        assert await echo_server.try_echo(*client, configure=configure) == b""
        assert (await echo_server.logger.wait_for_record())["error"] == error


@pytest.mark.parametrize("loop", LOOP_FACTORIES)
def test_rejected_client_receives_tls_alert(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, loop: str
) -> None:
    async def run_scenario() -> None:
        context = ssl.create_default_context(cafile=ca.ca_file)
        async with run_tls_echo_server(ca, monkeypatch) as echo_server:
            reader, _ = await asyncio.open_connection("127.0.0.1", echo_server.port, ssl=context)
            with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
                await reader.read(100)

    run_async(run_scenario(), loop=LOOP_FACTORIES[loop])


REJECTING_DIALER_CONFIGS: dict[str, Callable[[CertificateAuthority], TlsConfig]] = {
    "another CA": lambda ca: TlsConfig(ca_file=CertificateAuthority(ca.directory, "b").ca_file),
    "another host": lambda ca: TlsConfig(ca_file=ca.ca_file, server_name="other.example"),
    "a name that is not allowed": lambda ca: TlsConfig(
        ca_file=ca.ca_file, allowed_names=("other",)
    ),
    "a host that is not allowed": lambda ca: TlsConfig(
        ca_file=ca.ca_file, allowed_hosts=("other",)
    ),
}
"""TLS configurations that make a dialing member reject the server's certificate."""


@pytest.mark.parametrize("loop", LOOP_FACTORIES)
@pytest.mark.parametrize("case", REJECTING_DIALER_CONFIGS)
def test_member_logs_when_peers_reject_its_certificate(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, case: str, loop: str
) -> None:
    """The message matches etcd's, because operators search their logs for it."""

    async def run_scenario() -> None:
        dialer = Dialer(TlsCredentials(REJECTING_DIALER_CONFIGS[case](ca)))
        async with run_tls_echo_server(ca, monkeypatch) as echo_server:
            with pytest.raises(ssl.SSLError) as raised:
                await dialer.connect(
                    URL("https", f"127.0.0.1:{echo_server.port}"), asyncio.Protocol
                )
            assert raised.value.reason
            record = await echo_server.logger.wait_for_record()
            assert record["error"] == "remote error: tls: bad certificate"
            assert "rejected this member's certificate" in record["hint"]

    run_async(run_scenario(), loop=LOOP_FACTORIES[loop])


@async_test
async def test_only_allowed_names_and_hosts_are_accepted(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = ca.issue("good", ["client.example", "::1"])[:2]
    bad = ca.issue("bad", ["other.example"])[:2]
    nameless = ca.issue("", [], file="nameless")[:2]
    by_host = {"allowed_hosts": ("CLIENT.example.", "x")}
    by_address = {"allowed_hosts": ("::1",)}
    for tls_options in ({"allowed_names": ("x", "good")}, by_host, by_address):
        async with run_tls_echo_server(ca, monkeypatch, **tls_options) as echo_server:
            assert await echo_server.try_echo(*good) == b"word"
            assert await echo_server.try_echo(*bad) == b""
            record = await echo_server.logger.wait_for_record()
            assert record["error"] == "client certificate authentication failed"
            assert record["dns_names"] == ["other.example"]
            assert await echo_server.try_echo(*nameless) == b""
            await echo_server.logger.wait_for_record()


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
@async_test
async def test_revoked_certificates_are_rejected(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    """A client is rejected if either its own certificate or its intermediate CA has been
    revoked."""
    revoked_ca, valid_ca = create_intermediate_ca(ca, "middle"), create_intermediate_ca(ca, "other")
    good = valid_ca.issue("good", chain=valid_ca.pem)[:2]
    revoked = valid_ca.issue("revoked", chain=valid_ca.pem)
    from_revoked_ca = revoked_ca.issue("below", chain=revoked_ca.pem)[:2]
    crl = ca.directory / "crl"
    crl.write_bytes(ca.make_crl(revoked.serial, revoked_ca.certificate.serial_number))
    tls_options = {"crl_file": str(crl), "max_version": version}
    async with run_tls_echo_server(ca, monkeypatch, **tls_options) as echo_server:
        assert await echo_server.try_echo(*good) == b"word"
        for key_pair in (revoked[:2], from_revoked_ca):
            assert await echo_server.try_echo(*key_pair) == b""
            record = await echo_server.logger.wait_for_record()
            assert record["error"].startswith("transport: certificate serial ")
            assert record["error"].endswith(" revoked")


@async_test
async def test_session_cannot_be_resumed_after_revocation(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A TLS 1.2 client can resume a session without presenting its certificate again.

    TLS 1.3 clients cannot, because they get no session ticket.
    """
    client = ca.issue("client")
    crl = ca.directory / "crl"
    crl.write_bytes(ca.make_crl())

    def connect_with_session(
        port: int, context: ssl.SSLContext, session: Any = None
    ) -> tuple[bool, Any]:
        with (
            socket.create_connection(("127.0.0.1", port)) as sock,
            context.wrap_socket(sock, server_hostname="localhost", session=session) as tls_sock,
        ):
            tls_sock.sendall(b"word")
            assert tls_sock.recv(100) == b"word"
            return bool(tls_sock.session_reused), tls_sock.session

    context = ssl.create_default_context(cafile=ca.ca_file)
    context.load_cert_chain(*client[:2])
    async with run_tls_echo_server(ca, monkeypatch, crl_file=str(crl)) as echo_server:
        _, session = await asyncio.to_thread(connect_with_session, echo_server.port, context)
        assert not session.has_ticket
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        _, session = await asyncio.to_thread(connect_with_session, echo_server.port, context)
        reused, session = await asyncio.to_thread(
            connect_with_session, echo_server.port, context, session
        )
        assert reused
        crl.write_bytes(ca.make_crl(client.serial))
        credentials = echo_server.acceptor._credentials
        assert [credentials.reload_if_changed() for _ in range(2)] == [False, True]
        with pytest.raises((OSError, AssertionError)):
            await asyncio.to_thread(connect_with_session, echo_server.port, context, session)
        assert (await echo_server.logger.wait_for_record())["error"].endswith("revoked")


# Checking the client's address against its certificate


@async_test
async def test_certificate_must_match_client_address(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in etcd, the client's address must match a subject alternative name (SAN) in its
    certificate. IP addresses are compared directly, and DNS names by forward or reverse lookup."""

    def fake_gethostbyaddr(address: str) -> tuple[str, list[str], list[str]]:
        assert address == "127.0.0.1"
        return "here.example.", ["host.here.example"], [address]

    monkeypatch.setattr(socket, "gethostbyaddr", fake_gethostbyaddr)
    async with run_tls_echo_server(ca, monkeypatch, {"checks_address": True}) as echo_server:
        for hosts in (
            [],
            ["127.0.0.1"],
            ["localhost"],
            ["10.0.0.1", "localhost"],
            ["here.example"],
            ["*.here.example"],
        ):
            key_pair = ca.issue("client", hosts)[:2]
            assert await echo_server.try_echo(*key_pair) == b"word", hosts
        for hosts, error in (
            (["10.0.0.1"], "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"),
            (["*.example"], ""),
            (["no.invalid"], 'tls: "127.0.0.1" does not match any of DNSNames ["no.invalid"]'),
        ):
            key_pair = ca.issue("client", hosts)[:2]
            response = await echo_server.try_echo(*key_pair)
            assert response == (b"" if error else b"word"), hosts
            if error:
                assert (await echo_server.logger.wait_for_record())["error"] == error


# Resource limits


@async_test
async def test_plaintext_connection_is_rejected_with_hint(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        for text in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff"):
            reader, writer = await echo_server.open_tcp_connection()
            writer.write(text)
            await wait_for_close(reader)
            record = await echo_server.logger.wait_for_record()
            assert record["error"] == "tls: first record does not look like a TLS handshake"
            assert "connect with https" in record["hint"]


def build_client_hello(ca: CertificateAuthority) -> bytes:
    """Return the bytes of a TLS ClientHello."""
    outgoing = ssl.MemoryBIO()
    context = ssl.create_default_context(cafile=ca.ca_file)
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("sent", ["", "a hello"])
@async_test
async def test_stalled_handshakes_do_not_block_other_clients(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, sent: str
) -> None:
    """The oldest stalled connections are dropped, whether or not they have started a handshake, so
    that a legitimate client can still connect."""
    monkeypatch.setattr(acceptor, "MAX_PENDING_HANDSHAKES", 20)
    client = ca.issue("client")[:2]
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        silent = []
        for _ in range(60):
            silent.append(await echo_server.open_tcp_connection())
            if sent:
                silent[-1][1].write(build_client_hello(ca))
            assert len(echo_server.acceptor._waiting) <= 20
        assert await echo_server.try_echo(*client) == b"word"
        assert (await echo_server.logger.wait_for_record())[
            "error"
        ] == "tls: too many unfinished handshakes"
        for _, writer in silent:
            writer.transport.abort()


@pytest.mark.parametrize("sent", ["", "half", "a hello"])
@async_test
async def test_stalled_handshake_times_out(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch, sent: str
) -> None:
    """GHSA-6vch-q96h-7gc3: handshakes must have a time limit."""
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_SECONDS", 0.2)
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        reader, writer = await echo_server.open_tcp_connection()
        if sent:
            client_hello = build_client_hello(ca)
            writer.write(client_hello[:100] if sent == "half" else client_hello)
        assert (await echo_server.logger.wait_for_record())["error"] == "i/o timeout"
        assert not echo_server.acceptor._waiting
        await wait_for_close(reader)


@async_test
async def test_handshakes_per_iteration_are_limited(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A burst of handshakes is spread over many event loop iterations."""
    counts: list[int] = []
    started = 0
    run_handshake = acceptor.PendingHandshakeConnection.perform_handshake

    async def count_handshake(pending: Any, context: Any) -> None:
        nonlocal started
        started += 1
        await run_handshake(pending, context)

    def record_iteration() -> None:
        nonlocal started
        counts.append(started)
        started = 0
        loop.call_soon(record_iteration)

    monkeypatch.setattr(acceptor.PendingHandshakeConnection, "perform_handshake", count_handshake)
    loop = asyncio.get_running_loop()
    hello = build_client_hello(ca)  # this is slow, so do it before the handshake timeouts start
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        clients = [await echo_server.open_tcp_connection() for _ in range(40)]
        record_iteration()
        for _, writer in clients:
            writer.write(hello)
        for reader, writer in clients:
            assert await reader.read(1)
            writer.transport.abort()
        assert sum(counts) == 40
        assert max(counts) <= acceptor.MAX_HANDSHAKES_PER_ITERATION


def test_rejection_log_is_rate_limited(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = handshake_errors.RejectedConnectionLogger("peer")
    records: list[dict[str, Any]] = []

    class FakeLogger:
        def warn(self, msg: str, **fields: Any) -> None:
            records.append({"msg": msg, **fields})

    monkeypatch.setattr(handshake_errors, "lg", FakeLogger())
    for now in (1.0, 1.5, 2.0):
        for _ in range(100):
            log.log(now, handshake_errors.RejectionReason("no", "see --{peer}key-file"), None)
    assert len(records) == 2 * handshake_errors.MAX_LINES_PER_SECOND
    assert records[0]["msg"] == "rejected connection on peer endpoint"
    assert records[0]["hint"] == "see --peer-key-file"
    assert records[handshake_errors.MAX_LINES_PER_SECOND]["refusals_not_logged"] == 190


@async_test
async def test_handshake_is_skipped_for_disconnected_client(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[acceptor.PendingHandshakeConnection] = []
    run_handshake = acceptor.PendingHandshakeConnection.perform_handshake

    async def count_handshake(self: acceptor.PendingHandshakeConnection, context: Any) -> None:
        started.append(self)
        await run_handshake(self, context)

    monkeypatch.setattr(acceptor.PendingHandshakeConnection, "perform_handshake", count_handshake)
    client = ca.issue("client")[:2]
    async with run_tls_echo_server(ca, monkeypatch) as echo_server:
        client_hello = build_client_hello(ca)
        for _ in range(50):
            with socket.create_connection(("127.0.0.1", echo_server.port)) as sock:
                sock.sendall(client_hello)
        assert await echo_server.try_echo(*client) == b"word"
        assert len(started) == 1
