"""Tests for v3 discovery, with a real etcd as the discovery service."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test
from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory
from harness.member_process import MemberProcess as MemberProcess
from harness.server_binaries import EtcdBinaries
from kvorum._common.backoff import Backoff
from kvorum._common.types import MemberID
from kvorum._member.bootstrap import discovery_v3
from kvorum._member.bootstrap.discovery_v3 import register_and_wait_for_peers
from kvorum._member.bootstrap.new_cluster import resolve_new_cluster
from kvorum._member.config import ServerConfig, parse_urls
from kvorum._member.membership import compute_cluster_id, compute_member_id
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import BadInitialClusterError, DiscoveryError
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.member.bootstrap.datadir_fixtures import make_member_config
from tests.integration.member.bootstrap.network_fakes import FakeHttpClient, FakeResolver

TEST_TIMEOUT_SECONDS = 300.0


@pytest.fixture(scope="module")
def discovery_service(
    etcd35: EtcdBinaries, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MemberProcess]:
    process = MemberProcess(etcd35.etcd, tmp_path_factory.mktemp("discovery"))
    process.start()
    yield process
    process.kill()


class DiscoveryRegistryClient:
    """Reads and writes registry keys on the discovery service, as an operator would."""

    def __init__(self, discovery_service: MemberProcess) -> None:
        self._channel = GrpcChannel("127.0.0.1", discovery_service.client_port)

    async def put(self, key: str, value: str) -> None:
        request = pb.PutRequest(key=f"/_etcd/registry/{key}".encode(), value=value.encode())
        await self._channel.unary("/etcdserverpb.KV/Put", request.SerializeToString())

    async def get_prefix(self, key: str) -> dict[str, str]:
        prefix = f"/_etcd/registry/{key}".encode()
        request = pb.RangeRequest(key=prefix, range_end=prefix + b"\xff")
        body = await self._channel.unary("/etcdserverpb.KV/Range", request.SerializeToString())
        kvs = pb.RangeResponse.FromString(body).kvs
        return {kv.key[len(prefix) :].decode(): kv.value.decode() for kv in kvs}

    async def call_rpc(self, method: str, request: Any) -> None:
        await self._channel.unary(f"/etcdserverpb.{method}", request.SerializeToString())

    async def __aenter__(self) -> DiscoveryRegistryClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()


def make_discovery_config(
    directory: Path, discovery_service: MemberProcess, token: str, number: int = 1, **overrides: Any
) -> ServerConfig:
    settings: dict[str, Any] = {
        "name": f"m{number}",
        "discovery_token": token,
        "discovery_endpoints": (discovery_service.endpoint,),
        "initial_advertise_peer_urls": parse_urls(f"http://10.0.0.{number}:1"),
    }
    return make_member_config(directory / str(number), **(settings | overrides))


async def bootstrap_cluster(config: ServerConfig) -> BootstrapMembership:
    async with asyncio.timeout(TEST_TIMEOUT_SECONDS):
        return await resolve_new_cluster(config, FakeHttpClient(), FakeResolver())


async def expect_discovery_error(config: ServerConfig) -> str:
    with pytest.raises(DiscoveryError) as exc_info:
        await bootstrap_cluster(config)
    return str(exc_info.value)


@async_test
async def test_three_members_find_each_other(
    tmp_path: Path, discovery_service: MemberProcess
) -> None:
    """The members wait for each other and form one cluster, with IDs derived from the token.

    A fourth member is rejected. A member whose first start was interrupted can register again.
    """
    async with DiscoveryRegistryClient(discovery_service) as registry:
        await registry.put("three/_config/size", "3")
        first = asyncio.ensure_future(
            bootstrap_cluster(make_discovery_config(tmp_path, discovery_service, "three", 1))
        )
        while not await registry.get_prefix("three/members"):
            assert not first.done()
        second = asyncio.ensure_future(
            bootstrap_cluster(make_discovery_config(tmp_path, discovery_service, "three", 2))
        )
        while len(await registry.get_prefix("three/members")) < 2:
            assert not second.done()
        third = await bootstrap_cluster(
            make_discovery_config(tmp_path, discovery_service, "three", 3)
        )
        results = [await first, await second, third]
        ids = [compute_member_id([f"http://10.0.0.{i}:1"], "three") for i in (1, 2, 3)]
        assert [result.member for result in results] == ids
        assert {result.cluster for result in results} == {compute_cluster_id(ids)}
        assert [member.id for member in third.initial_members] == sorted(ids)
        assert all(result.initial_members == third.initial_members for result in results)
        assert await registry.get_prefix("three/members/") == {
            f"{identity:x}": f"m{i}=http://10.0.0.{i}:1" for i, identity in enumerate(ids, 1)
        }
        assert await expect_discovery_error(
            make_discovery_config(tmp_path, discovery_service, "three", 4)
        ) == ("failed to join discovery cluster (discovery: cluster is full)")
        assert (
            await bootstrap_cluster(make_discovery_config(tmp_path, discovery_service, "three", 2))
            == results[1]
        )


@pytest.mark.parametrize("scheme", ["", "https://"])
@async_test
async def test_discovery_works_over_tls(
    tmp_path: Path, etcd35: EtcdBinaries, members: MemberFactory, scheme: str
) -> None:
    """The discovery service requires mutual TLS. If TLS is configured, the member also uses it for
    endpoints that have no URL scheme."""
    ca = CertificateAuthority(tmp_path / "tls")
    server_cert, client_cert = ca.issue("service"), ca.issue("client")
    discovery_service = members(etcd35.etcd)
    port = free_port()
    discovery_service.flags += [
        f"--listen-client-urls=http://{discovery_service.endpoint},https://127.0.0.1:{port}",
        f"--cert-file={server_cert.cert}",
        f"--key-file={server_cert.key}",
        f"--trusted-ca-file={ca.ca_file}",
        "--client-cert-auth",
    ]
    discovery_service.start()
    tls_settings = {
        "discovery_endpoints": (f"{scheme}127.0.0.1:{port}",),
        "discovery_cert": client_cert.cert,
        "discovery_key": client_cert.key,
        "discovery_cacert": ca.ca_file,
    }
    async with DiscoveryRegistryClient(discovery_service) as registry:
        await registry.put("tls/_config/size", "1")
        await bootstrap_cluster(
            make_discovery_config(tmp_path, discovery_service, "tls", **tls_settings)
        )
        assert len(await registry.get_prefix("tls/members")) == 1
    missing_ca = tls_settings | {"discovery_cacert": str(tmp_path / "none")}
    message = await expect_discovery_error(
        make_discovery_config(tmp_path, discovery_service, "tls", **missing_ca)
    )
    assert message.endswith("none: no such file or directory")


@pytest.mark.parametrize(
    ("size", "reason"),
    [("", "discovery: size key not found"), ("none", "discovery: size key is bad")],
)
@async_test
async def test_token_with_missing_or_invalid_size_is_rejected(
    tmp_path: Path, discovery_service: MemberProcess, size: str, reason: str
) -> None:
    async with DiscoveryRegistryClient(discovery_service) as registry:
        if size:
            await registry.put("bad/_config/size", size)
        message = await expect_discovery_error(
            make_discovery_config(tmp_path, discovery_service, "bad" if size else "unknown")
        )
        assert message == f"failed to join discovery cluster ({reason})"


@pytest.mark.parametrize(
    ("registration", "reason"),
    [
        ("m2=10.0.0.2:1", "discovery: invalid peer URL"),
        ("m2=http://10.0.0.1:1", "has duplicate url"),
        ("m1=http://10.0.0.2:1", 'several members named "m1"'),
    ],
)
@async_test
async def test_invalid_peer_registration_is_rejected(
    tmp_path: Path, discovery_service: MemberProcess, registration: str, reason: str
) -> None:
    async with DiscoveryRegistryClient(discovery_service) as registry:
        token = f"odd{registration.encode().hex()}"
        await registry.put(f"{token}/_config/size", "2")
        await registry.put(f"{token}/members/2", registration)
        with pytest.raises((DiscoveryError, BadInitialClusterError), match=reason):
            await bootstrap_cluster(make_discovery_config(tmp_path, discovery_service, token))


def test_discovery_survives_service_outages(
    tmp_path: Path, etcd35: EtcdBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member keeps retrying, and its earlier registration remains valid."""

    async def run_scenario() -> None:
        process = MemberProcess(etcd35.etcd, tmp_path / "service", flags=FAST_ELECTION_FLAGS)
        attempts: list[float] = []
        retried = asyncio.Event()

        class ShortBackoff(Backoff):
            def next_delay(self) -> float:
                attempts.append(super().next_delay())
                retried.set()
                return 0.05

        monkeypatch.setattr(discovery_v3, "Backoff", ShortBackoff)
        config = make_discovery_config(
            tmp_path, process, "late", discovery_request_timeout=1.0, discovery_dial_timeout=0.5
        )
        join_task = asyncio.ensure_future(
            register_and_wait_for_peers(config, MemberID(1), "m1=http://10.0.0.1:1")
        )
        try:
            await retried.wait()
            await asyncio.to_thread(process.spawn)
            await asyncio.to_thread(process.wait_ready)
            async with DiscoveryRegistryClient(process) as registry:
                # Connection errors are retried, but an unknown token is fatal.
                with pytest.raises(DiscoveryError, match="size key not found"):
                    await join_task
                assert attempts[:1] == [2]
                await registry.put("late/_config/size", "2")
                join_task = asyncio.ensure_future(
                    register_and_wait_for_peers(config, MemberID(1), "m1=http://10.0.0.1:1")
                )
                while not await registry.get_prefix("late/members"):
                    assert not join_task.done()
            retried.clear()
            await asyncio.to_thread(process.kill)
            await retried.wait()  # the member retries when its watch fails
            await asyncio.to_thread(process.start)
            async with DiscoveryRegistryClient(process) as registry:
                await registry.put("late/members/2", "m2=http://10.0.0.2:1")
                assert await join_task == "m1=http://10.0.0.1:1,m2=http://10.0.0.2:1"
        finally:
            join_task.cancel()
            if process.running:
                await asyncio.to_thread(process.kill)

    asyncio.run(asyncio.wait_for(run_scenario(), TEST_TIMEOUT_SECONDS))
