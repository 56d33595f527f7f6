"""Tests for `kvorum gateway`, using TCP backends that identify themselves by their port."""

from __future__ import annotations

import asyncio
import os
import ssl
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from harness.async_runner import async_test
from harness.certificates import CertificateAuthority
from harness.dns_server import DnsRecords, run_dns_server
from harness.forkserver import get_fork_server
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from tests.integration.operations.proxy.proxy_harness import (
    ProxyProcess,
    create_proxy_process,
    eventually,
    get_startup_error,
    read_peak_memory_mib,
)

pytestmark = pytest.mark.realtime

_FAKE_DNS_SCRIPT = """
import sys
import dns.asyncresolver
from kvorum._cli.server import proxy_commands
resolver = dns.asyncresolver.Resolver(configure=False)
resolver.nameservers, resolver.port = ["127.0.0.1"], int(sys.argv[1])
dns_resolver = proxy_commands.DnsResolver(resolver)
proxy_commands.DnsResolver = lambda: dns_resolver
sys.exit(proxy_commands.main(sys.argv[2:]))
"""


async def start_echo_server(
    port: int = 0, tls: ssl.SSLContext | None = None
) -> tuple[asyncio.Server, int]:
    """Start a server that reads until EOF, then responds with its port followed by the request."""
    port = port or free_port()

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, RuntimeError):
            writer.write(b"%d" % port + await reader.read())
        writer.close()

    return await asyncio.start_server(handle_connection, "127.0.0.1", port, ssl=tls), port


async def send_request(gateway: MemberProcess, request: bytes = b"") -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
    try:
        writer.write(request)
        writer.write_eof()
        return await reader.read()
    finally:
        writer.close()


async def count_connections_by_port(gateway: MemberProcess, connections: int) -> Counter[int]:
    return Counter([int(await send_request(gateway)) for _ in range(connections)])


def start_gateway(members: MemberFactory, ports: list[int], *flags: str) -> MemberProcess:
    endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
    return create_proxy_process(members, "gateway", f"--endpoints={endpoints}", *flags).start()


async def start_gateway_with_srv(
    members: MemberFactory, records: DnsRecords, *flags: str
) -> ProxyProcess:
    gateway = create_proxy_process(members, "gateway", "--discovery-srv=example.test", *flags)
    async with run_dns_server(records) as resolver:
        command = [sys.executable, "-c", _FAKE_DNS_SCRIPT, str(resolver._dns_client.port)]
        with gateway.log_path.open("ab") as log:
            gateway.process = get_fork_server().spawn(
                command + gateway.build_command()[1:], {}, log
            )
        await asyncio.to_thread(gateway.wait_ready)
    return gateway


@async_test
async def test_round_robin_skips_failed_member(members: MemberFactory) -> None:
    (first, a), (second, b) = await start_echo_server(), await start_echo_server()
    gateway = start_gateway(members, [a, b])
    assert await count_connections_by_port(gateway, 4) == {a: 2, b: 2}
    first.close()
    assert await count_connections_by_port(gateway, 4) == {b: 4}
    first, _ = await start_echo_server(a)
    assert await count_connections_by_port(gateway, 4) == {b: 4}
    assert gateway.log_text().count("deactivated endpoint") == 1
    second.close()
    assert await count_connections_by_port(gateway, 1) == {a: 1}, (
        "inactive members are the last resort"
    )
    first.close()
    with suppress(ConnectionResetError):
        assert await send_request(gateway) == b""


@async_test
async def test_failed_member_is_used_again_after_retry_delay(members: MemberFactory) -> None:
    a, (second, b) = free_port(), await start_echo_server()
    gateway = start_gateway(members, [a, b], "--retry-delay=200ms")
    assert await count_connections_by_port(gateway, 2) == {b: 2}
    async with (await start_echo_server(a))[0], second, asyncio.timeout(HANG_SECONDS):
        while a not in await count_connections_by_port(gateway, 1):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@async_test
async def test_response_arrives_after_client_half_closes(members: MemberFactory) -> None:
    server, port = await start_echo_server()
    request = bytes(range(256)) * 10_000
    async with server:
        assert await send_request(start_gateway(members, [port]), request) == b"%d" % port + request


@async_test
async def test_stalled_client_applies_backpressure_to_member(members: MemberFactory) -> None:
    stalled, ended = asyncio.Event(), asyncio.Event()

    async def flood_client(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            for _ in range(200):
                writer.write(bytes(1 << 20))
                try:
                    await asyncio.wait_for(writer.drain(), 0.3)
                except TimeoutError:
                    stalled.set()
                    await writer.drain()
        stalled.set()
        ended.set()

    async with await asyncio.start_server(flood_client, "127.0.0.1", port := free_port()):
        gateway = start_gateway(members, [port])
        before = read_peak_memory_mib(gateway)
        _, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
        await stalled.wait()
        assert not ended.is_set()
        assert read_peak_memory_mib(gateway) < before + 20
        writer.transport.abort()
        await ended.wait()


@async_test
async def test_connections_are_released(members: MemberFactory) -> None:
    server, port = await start_echo_server()
    gateway = start_gateway(members, [port])
    assert gateway.process is not None
    fd_directory = f"/proc/{gateway.process.pid}/fd"
    async with server:
        await send_request(gateway)
        before = len(os.listdir(fd_directory))
        for index in range(20):
            _, writer = await asyncio.open_connection("127.0.0.1", gateway.client_port)
            (writer.close if index % 2 else writer.transport.abort)()
        await send_request(gateway)
        await eventually(lambda: len(os.listdir(fd_directory)) <= before, "closed sockets")


@async_test
async def test_gateway_honors_srv_priorities_and_weights(members: MemberFactory) -> None:
    (first, heavy), (second, light), (third, standby) = [
        await start_echo_server() for _ in range(3)
    ]
    srv_values = [
        f"1 9 {heavy} localhost.",
        f"1 1 {light} localhost.",
        f"2 99 {standby} localhost.",
    ]
    records = {("_etcd-client-blue._tcp.example.test.", "SRV"): srv_values}
    flags = "--insecure-discovery", "--discovery-srv-name=blue"
    gateway = await start_gateway_with_srv(members, records, *flags)
    counts = await count_connections_by_port(gateway, 200)
    assert counts.keys() == {heavy, light}
    assert counts[heavy] > 150
    first.close()
    second.close()
    async with third:
        assert await count_connections_by_port(gateway, 2) == {standby: 2}


@pytest.mark.slow
@async_test
async def test_srv_records_are_verified_with_tls(members: MemberFactory, tmp_path: Path) -> None:
    """The gateway uses a member only if the member has a trusted certificate for the domain
    (CVE-2020-15136)."""
    trusted, other = (
        CertificateAuthority(tmp_path / "trusted"),
        CertificateAuthority(tmp_path / "other"),
    )
    pairs = [
        trusted.issue("genuine", ["example.test"]),
        trusted.issue("elsewhere", ["localhost"]),
        other.issue("forged", ["example.test"]),
    ]
    ports = []
    for pair in pairs:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pair.cert, pair.key)
        ports.append((await start_echo_server(tls=context))[1])
    ports.append((await start_echo_server())[1])
    srv_values = [f"0 0 {port} localhost." for port in ports]
    records = {
        ("_etcd-client-ssl._tcp.example.test.", "SRV"): srv_values[:3],
        ("_etcd-client._tcp.example.test.", "SRV"): srv_values[3:],
    }
    for flag, expected_ports in (
        (f"--trusted-ca-file={trusted.ca_file}", ports[:1]),
        ("--insecure-discovery", ports),
        # The system CAs trust none of the certificates, so the gateway falls back to --endpoints.
        ("--endpoints=localhost:9", [9]),
    ):
        entries = (await start_gateway_with_srv(members, records, flag)).log_entries()
        [ready] = [entry for entry in entries if entry["msg"].startswith("ready")]
        assert set(ready["endpoints"]) == {f"localhost:{port}" for port in expected_ports}


@pytest.mark.parametrize("command", ["gateway", "grpc-proxy"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_endpoint_equal_to_listen_address_is_rejected(
    members: MemberFactory, command: str, host: str
) -> None:
    """The proxy must reject its own address as an endpoint. Otherwise it would keep connecting to
    itself until it ran out of file descriptors (CVE-2020-15114)."""
    port = free_port()
    flags = f"--listen-addr=127.0.0.1:{port}", f"--endpoints=127.0.0.1:9,{host}:{port}"
    assert f"{host}:{port} is the same as --listen-addr" in get_startup_error(
        members, command, *flags
    )


@async_test
async def test_other_hosts_may_have_the_same_port(members: MemberFactory) -> None:
    server, port = await start_echo_server()
    gateway = create_proxy_process(members, "gateway")
    # Resolving the second host fails locally, so the test makes no DNS query.
    hosts = "127.0.0.2", "[fe80::1%nowhere]"
    gateway.flags += [f"--endpoints={host}:{gateway.client_port}" for host in hosts]
    gateway.flags.append(f"--endpoints=127.0.0.1:{port}")
    async with server:
        assert await count_connections_by_port(gateway.start(), 3) == {port: 3}
