"""Tests for proxy and gateway flags: member lists, TLS, HTTP endpoints, startup and shutdown."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.async_runner import async_test
from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from kvorum._wire.http2.core import RpcError
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from tests.integration.operations.proxy.proxy_harness import (
    RpcClient,
    count_grpc_calls,
    create_proxy_process,
    eventually,
    get_startup_error,
    start_gateway_or_proxy,
    start_grpc_proxy,
    start_single_member,
)

pytestmark = pytest.mark.realtime

ERRORS_BY_INVALID_FLAGS = {
    "gateway": {
        "--endpoints=unix:///tmp/socket": "unix sockets",
        "--retry-delay=soon": "retry-delay",
        "--listen-addr=nowhere": "nowhere",
        "stray": "stray",
    },
    "grpc-proxy": {
        "--experimental-leasing-prefix=x": "--experimental-leasing-prefix is not supported",
        "--listen-addr=127.0.0.1:99999": "99999",
        "--endpoints=ftp://a:1": "ftp://a:1",
        "--endpoints=": "endpoint",
        "--resolver-prefix=p": "--resolver-ttl",
        "--resolver-ttl=5": "--resolver-prefix",
        "--resolver-prefix=p --resolver-ttl=5 --advertise-client-url=": "--advertise-client-url",
        "--resolver-user=u": "--resolver-password-file",
        "--resolver-user=u --resolver-password-file=f": "--resolver-prefix",
        "--client-crl-file=revoked.crl": "--trusted-ca-file",
        "--metrics-addr=nonsense": "nonsense",
        "--cacert=missing.pem": "missing.pem",
        "--cert=alone.pem": "--key",
        "--cert=missing.pem --key=missing.key": "missing.",
        "--cert-file=missing.pem --key-file=missing.key": "missing.",
        "--trusted-ca-file=missing.pem": "file",
        "--tls-min-version=TLS9": "TLS9",
        "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2": "TLS1.2",
        "--listen-cipher-suites=ROT13": "ROT13",
        "--max-send-bytes=many": "max-send-bytes",
        "--max-concurrent-streams=-1": "max-concurrent-streams",
        "--unknown": "unknown",
    },
}


@pytest.mark.parametrize(
    ("command", "flags"),
    [(c, flags) for c in ERRORS_BY_INVALID_FLAGS for flags in ERRORS_BY_INVALID_FLAGS[c]],
)
def test_invalid_flag_prints_one_line_error(
    members: MemberFactory, command: str, flags: str
) -> None:
    assert ERRORS_BY_INVALID_FLAGS[command][flags] in get_startup_error(
        members, command, *flags.split()
    )


@pytest.mark.parametrize("command", ERRORS_BY_INVALID_FLAGS)
def test_port_in_use_is_reported_and_sigterm_stops_process(
    members: MemberFactory, member: MemberProcess, command: str
) -> None:
    running = start_gateway_or_proxy(members, command, [member])
    assert "in use" in get_startup_error(members, command, f"--listen-addr={running.endpoint}")
    assert running.stop() == -signal.SIGTERM


async def list_client_urls(proxy: MemberProcess) -> list[str]:
    async with RpcClient(proxy) as client:
        return sorted(
            url for member in (await client("MemberList")).members for url in member.clientURLs
        )


@pytest.mark.slow
@async_test
async def test_member_list_returns_advertised_or_registered_urls(
    members: MemberFactory, member: MemberProcess, proxy: MemberProcess
) -> None:
    assert await list_client_urls(proxy) == ["127.0.0.1:23790"]
    transparent = start_grpc_proxy(members, [member], "--advertise-client-url=")
    assert await list_client_urls(transparent) == [f"http://{member.endpoint}"]
    flags = "--resolver-prefix=proxies", "--resolver-ttl=2"
    a, b = (
        start_grpc_proxy(members, [member], *flags, f"--advertise-client-url={n}:1") for n in "ab"
    )
    await eventually(
        lambda: all("registered" in process.log_text() for process in (a, b)),
        "registration of both proxies",
    )
    async with RpcClient(member) as client:
        await client.put(b"proxies/other", b"[]")
        assert await list_client_urls(a) == ["a:1", "b:1"]
        [entry] = (await client("Range", key=b"proxies/a:1")).kvs
        assert json.loads(entry.value)["Addr"] == "a:1"
        stream = await client.watch(b"proxies/", range_end=b"proxies0")
        b.kill()
        assert [event.kv.key for event in (await stream.receive()).events] == [b"proxies/b:1"]
        assert await list_client_urls(a) == ["a:1"]
        await client("LeaseRevoke", ID=entry.lease)
        await eventually(lambda: a.log_text().count("registered") == 2, "a new registration")


@async_test
async def test_auto_sync_switches_to_advertised_endpoint(members: MemberFactory) -> None:
    """The proxy closes its connection to the old endpoint. If one of the advertised URLs is the
    proxy's own address, the proxy ignores it."""
    proxy, member, old_port = (
        create_proxy_process(members, "grpc-proxy"),
        members(KVORUM_BINARY),
        free_port(),
    )
    member.flags += [
        f"--listen-client-urls=http://{member.endpoint},http://127.0.0.1:{old_port}",
        f"--advertise-client-urls=http://{member.endpoint},http://{proxy.endpoint}",
    ]
    member.start()
    proxy.flags += [f"--endpoints=127.0.0.1:{old_port}", "--endpoints-auto-sync-interval=300ms"]
    async with RpcClient(proxy.start()) as client:
        stream = await client.watch(b"k")
        await eventually(lambda: not is_connected(old_port), "the end of the old connection")
        [synced] = [entry for entry in proxy.log_entries() if entry["msg"] == "synced endpoints"]
        assert synced["endpoints"] == [f"http://{member.endpoint}"]
        assert await stream.collect_revisions(await client.put(b"k")) == [2]


def is_connected(port: int) -> bool:
    return f":{port:04X} 01 " in Path("/proc/net/tcp").read_text()


@pytest.mark.slow
@async_test
async def test_proxy_verifies_client_and_member_certificates(
    members: MemberFactory, tmp_path: Path
) -> None:
    member_ca, proxy_ca = (
        CertificateAuthority(tmp_path / "inner"),
        CertificateAuthority(tmp_path / "outer"),
    )
    url = f"https://127.0.0.1:{free_port()}"
    members(KVORUM_BINARY).add_tls_listener(
        url, member_ca.issue("member"), member_ca.ca_file
    ).start()
    nameless, named, server_cert = (
        member_ca.issue(),
        member_ca.issue("root"),
        proxy_ca.issue("proxy"),
    )
    good, revoked = proxy_ca.issue("good"), proxy_ca.issue("revoked")
    (crl := tmp_path / "crl").write_bytes(proxy_ca.make_crl(revoked.serial))
    client_flags = f"--endpoints={url}", f"--cert={nameless.cert}", f"--key={nameless.key}"
    server_flags = (
        f"--cert-file={server_cert.cert}",
        f"--key-file={server_cert.key}",
        f"--client-crl-file={crl}",
    )
    ca_flags = f"--cacert={member_ca.ca_file}", f"--trusted-ca-file={proxy_ca.ca_file}"
    proxy = create_proxy_process(
        members, "grpc-proxy", *client_flags, *server_flags, *ca_flags
    ).start()
    async with RpcClient(
        proxy, credentials=TlsCredentials(TlsConfig(*good[:2], proxy_ca.ca_file))
    ) as client:
        assert await client.put(b"k") == 2
    for pair in (revoked, named, ("", "")):
        async with RpcClient(
            proxy, credentials=TlsCredentials(TlsConfig(*pair[:2], proxy_ca.ca_file))
        ) as client:
            with pytest.raises(RpcError):
                await client.put(b"k")
    assert proxy.http_get("/health")[0] != 200

    wrong_ca_proxy = create_proxy_process(
        members, "grpc-proxy", *client_flags, f"--cacert={proxy_ca.ca_file}"
    ).start()
    assert wrong_ca_proxy.http_get("/health")[0] == 503
    insecure_proxy = create_proxy_process(
        members, "grpc-proxy", *client_flags, "--insecure-skip-tls-verify"
    ).start()
    await eventually(lambda: insecure_proxy.http_get("/health")[0] == 200, "health")
    assert b"etcd_server_has_leader 1" in insecure_proxy.http_get("/metrics")[1]
    flags = f"--cert={named.cert}", f"--key={named.key}"
    assert "Common Name (root)" in get_startup_error(members, "grpc-proxy", *flags)


@async_test
async def test_auto_tls_generates_certificate(
    members: MemberFactory, member: MemberProcess, tmp_path: Path
) -> None:
    proxy = start_grpc_proxy(members, [member], "--auto-tls", f"--data-dir={tmp_path}")
    assert (tmp_path / "fixtures" / "client" / "cert.pem").exists()
    async with RpcClient(proxy, credentials=TlsCredentials(TlsConfig(verify_peer=False))) as client:
        assert await client.put(b"k")


def test_proxy_serves_health_and_metrics(members: MemberFactory) -> None:
    member, metrics_url = start_single_member(members), f"http://127.0.0.1:{free_port()}"
    proxy = start_grpc_proxy(members, [member], f"--metrics-addr={metrics_url}")
    for path in ("/health", "/proxy/health"):
        assert proxy.http_get(path) == (200, b'{"health":"true","reason":""}')
    assert b"etcd_server_has_leader 1" in proxy.http_get("/metrics")[1]
    with urlopen(f"{metrics_url}/proxy/metrics") as page:
        assert b"etcd_grpc_proxy_cache_keys_total 0" in page.read()
    assert [proxy.http_get(path)[0] for path in ("/debug/pprof/", "/v3/kv/range")] == [404, 404]
    member.kill()
    status, body = proxy.http_get("/health")
    assert (status, json.loads(body)["health"]) == (503, "false")
    assert [proxy.http_get(path)[0] for path in ("/metrics", "/proxy/metrics")] == [500, 200]


@async_test
async def test_calls_are_logged_without_payloads(
    members: MemberFactory, member: MemberProcess
) -> None:
    proxy = start_grpc_proxy(members, [member], "--experimental-enable-grpc-logging")
    async with RpcClient(proxy) as client:
        await client.put(b"confidential", b"confidential")
    await eventually(lambda: "/etcdserverpb.KV/Put" in proxy.log_text(), "the log line")
    assert "confidential" not in proxy.log_text()
    assert count_grpc_calls(proxy, "Put") == 1
