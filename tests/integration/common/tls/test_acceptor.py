"""Who is let in by TLS, and what it may cost to turn somebody away."""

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

from kvorum.common.net.credentials import Credentials
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.tls import acceptor as acceptors
from kvorum.common.net.tls import refusals
from kvorum.common.net.tls.acceptor import Acceptor
from kvorum.common.net.tls.rules import Rules
from kvorum.common.net.urls import URL
from tests.harness.certificates import Authority
from tests.harness.loops import run, story

LOOPS = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}


class Echo(asyncio.Protocol):
    """What is behind the acceptor."""

    transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class Lines:
    """A logger that keeps what it gets."""

    def __init__(self) -> None:
        self.kept: list[dict[str, Any]] = []
        self.more = asyncio.Event()

    def warn(self, msg: str, **fields: Any) -> None:
        self.kept.append({"msg": msg, **fields})
        self.more.set()

    debug = warn

    async def next(self) -> dict[str, Any]:
        while not self.kept:
            self.more.clear()
            await self.more.wait()
        return self.kept.pop(0)


class Site:
    """A listener with a certificate from ``authority``."""

    def __init__(self, authority: Authority, rules: Rules, **options: Any) -> None:
        self.authority = authority
        self.acceptor = Acceptor(Credentials(rules, accepting=True), "client", **options)
        self.lines = Lines()
        self.port = 0

    async def plain(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def ask(self, *pair: str, change: Callable[[ssl.SSLContext], Any] | None = None) -> bytes:
        """What comes back for a word, from a client with this certificate and key; nothing if it is
        not let in."""
        context = ssl.create_default_context(cafile=self.authority.ca)
        if pair:
            context.load_cert_chain(*pair)
        if change is not None:
            change(context)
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
async def listening(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, options: Any = None, **rules: Any
) -> AsyncIterator[Site]:
    cert, key, _ = authority.issue("server")
    site = Site(
        authority,
        Rules(cert_file=cert, key_file=key, ca_file=authority.ca, **rules),
        **(options or {}),
    )
    monkeypatch.setattr(refusals, "lg", site.lines)
    server = await asyncio.get_running_loop().create_server(
        site.acceptor.accept(Echo, lambda transport: True), "127.0.0.1", 0
    )
    site.port = server.sockets[0].getsockname()[1]
    try:
        yield site
    finally:
        server.close()
        site.acceptor.close()


async def ended(reader: asyncio.StreamReader) -> None:
    """Wait until the other side has closed the connection."""
    with suppress(ConnectionResetError):
        await reader.read()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.slow
def test_who_keeps_to_the_rules_is_let_in(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, loop: str
) -> None:
    """The first words come right behind the handshake, in one packet with its end."""

    async def story() -> None:
        client = authority.issue("client")[:2]
        async with listening(authority, monkeypatch) as site:
            for _ in range(3):
                assert await site.ask(*client) == b"word"
            many = [site.ask(*client) for _ in range(50)]
            assert await asyncio.gather(*many) == [b"word"] * 50
            assert site.lines.kept == []

    run(story(), loop=LOOPS[loop])


def one_cipher(context: ssl.SSLContext) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("AES256-SHA")


def old_version(context: ssl.SSLContext) -> None:
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = ssl.TLSVersion.TLSv1
    context.maximum_version = ssl.TLSVersion.TLSv1_1


def sub_authority(authority: Authority, name: str) -> Authority:
    return Authority(authority.folder, name, parent=authority)


UNKNOWN = "signed by unknown authority"
REFUSED: dict[str, tuple[Callable[[Authority], Any], str, str]] = {
    "no certificate": (lambda a: (), "client didn't provide a certificate", "must present"),
    "expired": (lambda a: a.issue("c", days=10), "has expired or is not yet valid", "renew"),
    "not yet valid": (lambda a: a.issue("c", age=-1), "has expired or is not yet valid", "clocks"),
    "another authority": (
        lambda a: Authority(a.folder, "b").issue("c"),
        UNKNOWN,
        "--trusted-ca-file",
    ),
    "its own authority": (lambda a: Authority(a.folder, "b").own(), UNKNOWN, "--trusted-ca-file"),
    "for servers only": (
        lambda a: a.issue("c", purposes=[ExtendedKeyUsageOID.SERVER_AUTH]),
        "incompatible key usage",
        "clientAuth",
    ),
}


@pytest.mark.parametrize("case", REFUSED)
@story
async def test_who_does_not_is_refused(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """With etcd's line in the log, and what to mend."""
    make, error, hint = REFUSED[case]
    pair = make(authority)[:2]
    async with listening(authority, monkeypatch) as site:
        assert await site.ask(*pair) == b""
        line = await site.lines.next()
        assert line["msg"] == "rejected connection on client endpoint"
        assert line["remote_addr"].startswith("127.0.0.1:")
        assert error in line["error"]
        assert hint in line["hint"]


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1")
@pytest.mark.parametrize(
    ("change", "error"),
    [
        (one_cipher, "tls: no cipher suite supported by both client and server"),
        (old_version, "tls: client offered only unsupported versions"),
    ],
)
@story
async def test_old_protocols(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, change: Any, error: str
) -> None:
    client = authority.issue("client")[:2]
    async with listening(authority, monkeypatch) as site:
        assert await site.ask(*client, change=change) == b""
        assert (await site.lines.next())["error"] == error


@pytest.mark.parametrize("loop", LOOPS)
def test_the_client_hears_why(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, loop: str
) -> None:
    async def story() -> None:
        context = ssl.create_default_context(cafile=authority.ca)
        async with listening(authority, monkeypatch) as site:
            reader, _ = await asyncio.open_connection("127.0.0.1", site.port, ssl=context)
            with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
                await reader.read(100)

    run(story(), loop=LOOPS[loop])


FAULTS: dict[str, Callable[[Authority], Rules]] = {
    "another CA": lambda a: Rules(ca_file=Authority(a.folder, "b").ca),
    "another host": lambda a: Rules(ca_file=a.ca, server_name="other.example"),
    "a name that is not allowed": lambda a: Rules(ca_file=a.ca, allowed_names=("other",)),
    "a host that is not allowed": lambda a: Rules(ca_file=a.ca, allowed_hosts=("other",)),
}
"""Why members refuse the server of another one."""


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("case", FAULTS)
def test_a_member_logs_that_others_refuse_its_certificate(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, case: str, loop: str
) -> None:
    """In the words that people search the logs of etcd for."""

    async def story() -> None:
        dialer = Dialer(Credentials(FAULTS[case](authority)))
        async with listening(authority, monkeypatch) as site:
            with pytest.raises(ssl.SSLError) as refused:
                await dialer.connect(URL("https", f"127.0.0.1:{site.port}"), asyncio.Protocol)
            assert refused.value.reason
            line = await site.lines.next()
            assert line["error"] == "remote error: tls: bad certificate"
            assert "rejected this member's certificate" in line["hint"]

    run(story(), loop=LOOPS[loop])


@story
async def test_allowed_names(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    good = authority.issue("good", ["client.example", "::1"])[:2]
    bad = authority.issue("bad", ["other.example"])[:2]
    nameless = authority.issue("", [], file="nameless")[:2]
    by_host = {"allowed_hosts": ("CLIENT.example.", "x")}
    by_address = {"allowed_hosts": ("::1",)}
    for rules in ({"allowed_names": ("x", "good")}, by_host, by_address):
        async with listening(authority, monkeypatch, **rules) as site:
            assert await site.ask(*good) == b"word"
            assert await site.ask(*bad) == b""
            line = await site.lines.next()
            assert line["error"] == "client certificate authentication failed"
            assert line["dns_names"] == ["other.example"]
            assert await site.ask(*nameless) == b""
            await site.lines.next()


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
@story
async def test_the_revoked(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    """A certificate, or the authority between it and the trusted one."""
    middle, other = sub_authority(authority, "middle"), sub_authority(authority, "other")
    good = other.issue("good", chain=other.pem)[:2]
    revoked = other.issue("revoked", chain=other.pem)
    below = middle.issue("below", chain=middle.pem)[:2]
    crl = authority.folder / "crl"
    crl.write_bytes(authority.revoke(revoked.serial, middle.certificate.serial_number))
    rules = {"crl_file": str(crl), "max_version": version}
    async with listening(authority, monkeypatch, **rules) as site:
        assert await site.ask(*good) == b"word"
        for pair in (revoked[:2], below):
            assert await site.ask(*pair) == b""
            line = await site.lines.next()
            assert line["error"].startswith("transport: certificate serial ")
            assert line["error"].endswith(" revoked")


@story
async def test_a_session_does_not_outlive_its_certificate(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In TLS 1.2 a client may go on where another connection ended, without showing a certificate.
    In TLS 1.3 it is given no ticket for that."""
    client = authority.issue("client")
    crl = authority.folder / "crl"
    crl.write_bytes(authority.revoke())

    def connect(port: int, context: ssl.SSLContext, session: Any = None) -> tuple[bool, Any]:
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname="localhost", session=session) as secure,
        ):
            secure.sendall(b"word")
            assert secure.recv(100) == b"word"
            return bool(secure.session_reused), secure.session

    context = ssl.create_default_context(cafile=authority.ca)
    context.load_cert_chain(*client[:2])
    async with listening(authority, monkeypatch, crl_file=str(crl)) as site:
        _, session = await asyncio.to_thread(connect, site.port, context)
        assert not session.has_ticket
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        _, session = await asyncio.to_thread(connect, site.port, context)
        reused, session = await asyncio.to_thread(connect, site.port, context, session)
        assert reused
        crl.write_bytes(authority.revoke(client.serial))
        credentials = site.acceptor._credentials
        assert [credentials.look() for _ in range(2)] == [False, True]
        with pytest.raises((OSError, AssertionError)):
            await asyncio.to_thread(connect, site.port, context, session)
        assert (await site.lines.next())["error"].endswith("revoked")


# --- where a certificate is used ----------------------------------------------------------------


@story
async def test_a_certificate_of_another_address(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in etcd: by its addresses, or by the names that are at this address, or that it has."""

    def reverse(address: str) -> tuple[str, list[str], list[str]]:
        assert address == "127.0.0.1"
        return "here.example.", ["host.here.example"], [address]

    monkeypatch.setattr(socket, "gethostbyaddr", reverse)
    async with listening(authority, monkeypatch, {"checks_address": True}) as site:
        for hosts in (
            [],
            ["127.0.0.1"],
            ["localhost"],
            ["10.0.0.1", "localhost"],
            ["here.example"],
            ["*.here.example"],
        ):
            pair = authority.issue("client", hosts)[:2]
            assert await site.ask(*pair) == b"word", hosts
        for hosts, error in (
            (["10.0.0.1"], "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"),
            (["*.example"], ""),
            (["no.invalid"], 'tls: "127.0.0.1" does not match any of DNSNames ["no.invalid"]'),
        ):
            pair = authority.issue("client", hosts)[:2]
            answer = await site.ask(*pair)
            assert answer == (b"" if error else b"word"), hosts
            if error:
                assert (await site.lines.next())["error"] == error


# --- what it may cost ---------------------------------------------------------------------------


@story
async def test_plain_text(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    async with listening(authority, monkeypatch) as site:
        for text in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff"):
            reader, writer = await site.plain()
            writer.write(text)
            await ended(reader)
            line = await site.lines.next()
            assert line["error"] == "tls: first record does not look like a TLS handshake"
            assert "connect with https" in line["hint"]


def hello(authority: Authority) -> bytes:
    """What a client begins with."""
    outgoing = ssl.MemoryBIO()
    context = ssl.create_default_context(cafile=authority.ca)
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("words", ["", "a hello"])
@story
async def test_the_silent_keep_nobody_out(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    """However many there are, and whether or not they begin a handshake: the oldest are given up,
    and a client that means it gets through."""
    monkeypatch.setattr(acceptors, "MAX_WAITING", 20)
    client = authority.issue("client")[:2]
    async with listening(authority, monkeypatch) as site:
        silent = []
        for _ in range(60):
            silent.append(await site.plain())
            if words:
                silent[-1][1].write(hello(authority))
            assert len(site.acceptor._waiting) <= 20
        assert await site.ask(*client) == b"word"
        assert (await site.lines.next())["error"] == "tls: too many unfinished handshakes"
        for _, writer in silent:
            writer.transport.abort()


@pytest.mark.parametrize("words", ["", "half", "a hello"])
@story
async def test_the_silent_are_given_up(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    """GHSA-6vch-q96h-7gc3: a handshake has a limited time."""
    monkeypatch.setattr(acceptors, "HANDSHAKE_SECONDS", 0.2)
    async with listening(authority, monkeypatch) as site:
        reader, writer = await site.plain()
        if words:
            begun = hello(authority)
            writer.write(begun[:100] if words == "half" else begun)
        assert (await site.lines.next())["error"] == "i/o timeout"
        assert not site.acceptor._waiting
        await ended(reader)


@story
async def test_handshakes_leave_the_loop_to_others(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those of many clients at once are spread over many turns."""
    turns: list[int] = []
    begun = 0
    shake_hands = acceptors.PendingConnection.shake_hands

    async def counted(pending: Any, context: Any) -> None:
        nonlocal begun
        begun += 1
        await shake_hands(pending, context)

    def turn() -> None:
        nonlocal begun
        turns.append(begun)
        begun = 0
        loop.call_soon(turn)

    monkeypatch.setattr(acceptors.PendingConnection, "shake_hands", counted)
    loop = asyncio.get_running_loop()
    async with listening(authority, monkeypatch) as site:
        clients = [await site.plain() for _ in range(40)]
        turn()
        for _, writer in clients:
            writer.write(hello(authority))
        for reader, writer in clients:
            assert await reader.read(1)
            writer.transport.abort()
        assert sum(turns) == 40
        assert max(turns) <= acceptors.PER_TURN


def test_a_flood_of_refusals_does_not_fill_the_log(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = refusals.RefusalLog("peer")
    lines: list[dict[str, Any]] = []

    class Log:
        def warn(self, msg: str, **fields: Any) -> None:
            lines.append({"msg": msg, **fields})

    monkeypatch.setattr(refusals, "lg", Log())
    for at in (1.0, 1.5, 2.0):
        for _ in range(100):
            log.add(at, refusals.Refusal("no", "see --{peer}key-file"), None)
    assert len(lines) == 2 * refusals.LINES_A_SECOND
    assert lines[0]["msg"] == "rejected connection on peer endpoint"
    assert lines[0]["hint"] == "see --peer-key-file"
    assert lines[refusals.LINES_A_SECOND]["refusals_not_logged"] == 190


@story
async def test_who_has_gone_costs_no_handshake(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[acceptors.PendingConnection] = []
    shake_hands = acceptors.PendingConnection.shake_hands

    async def counted(self: acceptors.PendingConnection, context: Any) -> None:
        begun.append(self)
        await shake_hands(self, context)

    monkeypatch.setattr(acceptors.PendingConnection, "shake_hands", counted)
    client = authority.issue("client")[:2]
    async with listening(authority, monkeypatch) as site:
        words = hello(authority)
        for _ in range(50):
            with socket.create_connection(("127.0.0.1", site.port)) as sock:
                sock.sendall(words)
        assert await site.ask(*client) == b"word"
        assert len(begun) == 1
