"""The flags of the proxy: member lists, TLS, plain HTTP, and how both commands start and stop."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvorum.common.h2.core import RpcError
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.rules import Rules
from tests.harness.certificates import Authority
from tests.harness.loops import story
from tests.harness.member import OURS, Member, MemberFactory
from tests.harness.ports import free_port
from tests.integration.proxy.proxy_kit import (
    Caller,
    calls,
    eventually,
    front,
    prepare,
    proxy_for,
    refusal,
    single,
)

WRONG = {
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


@pytest.mark.parametrize(("command", "flags"), [(c, flags) for c in WRONG for flags in WRONG[c]])
def test_a_wrong_flag_gives_one_line(members: MemberFactory, command: str, flags: str) -> None:
    assert WRONG[command][flags] in refusal(members, command, *flags.split())


@pytest.mark.parametrize("command", WRONG)
def test_a_taken_port_and_sigterm(members: MemberFactory, member: Member, command: str) -> None:
    running = front(members, command, [member])
    assert "in use" in refusal(members, command, f"--listen-addr={running.endpoint}")
    assert running.stop() == -signal.SIGTERM


async def client_urls(proxy: Member) -> list[str]:
    async with Caller(proxy) as caller:
        return sorted(url for one in (await caller("MemberList")).members for url in one.clientURLs)


@pytest.mark.slow
@story
async def test_member_lists(members: MemberFactory, member: Member, proxy: Member) -> None:
    assert await client_urls(proxy) == ["127.0.0.1:23790"]
    transparent = proxy_for(members, [member], "--advertise-client-url=")
    assert await client_urls(transparent) == [f"http://{member.endpoint}"]
    flags = "--resolver-prefix=proxies", "--resolver-ttl=2"
    a, b = (proxy_for(members, [member], *flags, f"--advertise-client-url={n}:1") for n in "ab")
    await eventually(lambda: all("registered" in one.log_text() for one in (a, b)), "both")
    async with Caller(member) as caller:
        await caller.put(b"proxies/other", b"[]")
        assert await client_urls(a) == ["a:1", "b:1"]
        [entry] = (await caller("Range", key=b"proxies/a:1")).kvs
        assert json.loads(entry.value)["Addr"] == "a:1"
        changes = await caller.watch(b"proxies/", range_end=b"proxies0")
        b.kill()
        assert [event.kv.key for event in (await changes.next()).events] == [b"proxies/b:1"]
        assert await client_urls(a) == ["a:1"]
        await caller("LeaseRevoke", ID=entry.lease)
        await eventually(lambda: a.log_text().count("registered") == 2, "a new registration")


@story
async def test_auto_sync(members: MemberFactory) -> None:
    """The proxy moves to the advertised address, closes the old one, and skips its own."""
    proxy, member, first = prepare(members, "grpc-proxy"), members(OURS), free_port()
    member.flags += [
        f"--listen-client-urls=http://{member.endpoint},http://127.0.0.1:{first}",
        f"--advertise-client-urls=http://{member.endpoint},http://{proxy.endpoint}",
    ]
    member.start()
    proxy.flags += [f"--endpoints=127.0.0.1:{first}", "--endpoints-auto-sync-interval=300ms"]
    async with Caller(proxy.start()) as caller:
        stream = await caller.watch(b"k")
        await eventually(lambda: not is_connected(first), "the end of the old connection")
        [synced] = [entry for entry in proxy.log_entries() if entry["msg"] == "synced endpoints"]
        assert synced["endpoints"] == [f"http://{member.endpoint}"]
        assert await stream.revisions(await caller.put(b"k")) == [2]


def is_connected(port: int) -> bool:
    return f":{port:04X} 01 " in Path("/proc/net/tcp").read_text()


@pytest.mark.slow
@story
async def test_tls_on_both_sides(members: MemberFactory, tmp_path: Path) -> None:
    inner, outer = Authority(tmp_path / "inner"), Authority(tmp_path / "outer")
    url = f"https://127.0.0.1:{free_port()}"
    members(OURS).also_at(url, inner.issue("member"), inner.ca).start()
    nameless, named, served = inner.issue(), inner.issue("root"), outer.issue("proxy")
    good, revoked = outer.issue("good"), outer.issue("revoked")
    (crl := tmp_path / "crl").write_bytes(outer.revoke(revoked.serial))
    dialing = f"--endpoints={url}", f"--cert={nameless.cert}", f"--key={nameless.key}"
    serving = f"--cert-file={served.cert}", f"--key-file={served.key}", f"--client-crl-file={crl}"
    trust = f"--cacert={inner.ca}", f"--trusted-ca-file={outer.ca}"
    proxy = prepare(members, "grpc-proxy", *dialing, *serving, *trust).start()
    async with Caller(proxy, credentials=Credentials(Rules(*good[:2], outer.ca))) as caller:
        assert await caller.put(b"k") == 2
    for pair in (revoked, named, ("", "")):
        async with Caller(proxy, credentials=Credentials(Rules(*pair[:2], outer.ca))) as caller:
            with pytest.raises(RpcError):
                await caller.put(b"k")
    assert proxy.http("/health")[0] != 200

    distrusting = prepare(members, "grpc-proxy", *dialing, f"--cacert={outer.ca}").start()
    assert distrusting.http("/health")[0] == 503
    careless = prepare(members, "grpc-proxy", *dialing, "--insecure-skip-tls-verify").start()
    await eventually(lambda: careless.http("/health")[0] == 200, "health")
    assert b"etcd_server_has_leader 1" in careless.http("/metrics")[1]
    flags = f"--cert={named.cert}", f"--key={named.key}"
    assert "Common Name (root)" in refusal(members, "grpc-proxy", *flags)


@story
async def test_auto_tls(members: MemberFactory, member: Member, tmp_path: Path) -> None:
    proxy = proxy_for(members, [member], "--auto-tls", f"--data-dir={tmp_path}")
    assert (tmp_path / "fixtures" / "client" / "cert.pem").exists()
    async with Caller(proxy, credentials=Credentials(Rules(wants_certificate=False))) as caller:
        assert await caller.put(b"k")


def test_health_and_metrics(members: MemberFactory) -> None:
    member, extra = single(members), f"http://127.0.0.1:{free_port()}"
    proxy = proxy_for(members, [member], f"--metrics-addr={extra}")
    for path in ("/health", "/proxy/health"):
        assert proxy.http(path) == (200, b'{"health":"true","reason":""}')
    assert b"etcd_server_has_leader 1" in proxy.http("/metrics")[1]
    with urlopen(f"{extra}/proxy/metrics") as page:
        assert b"etcd_grpc_proxy_cache_keys_total 0" in page.read()
    assert [proxy.http(path)[0] for path in ("/debug/pprof/", "/v3/kv/range")] == [404, 404]
    member.kill()
    status, body = proxy.http("/health")
    assert (status, json.loads(body)["health"]) == (503, "false")
    assert [proxy.http(path)[0] for path in ("/metrics", "/proxy/metrics")] == [500, 200]


@story
async def test_calls_are_logged_without_contents(members: MemberFactory, member: Member) -> None:
    proxy = proxy_for(members, [member], "--experimental-enable-grpc-logging")
    async with Caller(proxy) as caller:
        await caller.put(b"confidential", b"confidential")
    await eventually(lambda: "/etcdserverpb.KV/Put" in proxy.log_text(), "the log line")
    assert "confidential" not in proxy.log_text()
    assert calls(proxy, "Put") == 1
