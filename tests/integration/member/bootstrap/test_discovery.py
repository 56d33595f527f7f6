"""Members that gather at a discovery service: a real etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.config import ServerConfig, parse_urls
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import MemberID
from kvorum.member.bootstrap.discovery_v3 import join_discovery
from kvorum.member.bootstrap.new_cluster import new_cluster
from kvorum.member.membership import cluster_id, member_id
from kvorum.member.server.booted import BootstrappedCluster
from kvorum.member.server.errors import BadInitialCluster, DiscoveryFailed
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority
from tests.harness.channels import Channel
from tests.harness.loops import story
from tests.harness.member import QUICK, MemberFactory
from tests.harness.member import Member as Process
from tests.harness.ports import free_port
from tests.integration.member.bootstrap.boot_kit import config_of
from tests.integration.member.bootstrap.peer_fakes import FakeHttp, FakeNames

STORY_SECONDS = 300.0


@pytest.fixture(scope="module")
def service(reference: Binaries, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Process]:
    process = Process(reference.etcd, tmp_path_factory.mktemp("discovery"))
    process.start()
    yield process
    process.kill()


class Keys:
    """What an operator does with the service."""

    def __init__(self, service: Process) -> None:
        self._channel = Channel("127.0.0.1", service.client_port)

    async def put(self, key: str, value: str) -> None:
        request = pb.PutRequest(key=f"/_etcd/registry/{key}".encode(), value=value.encode())
        await self._channel.unary("/etcdserverpb.KV/Put", request.SerializeToString())

    async def read(self, key: str) -> dict[str, str]:
        prefix = f"/_etcd/registry/{key}".encode()
        request = pb.RangeRequest(key=prefix, range_end=prefix + b"\xff")
        body = await self._channel.unary("/etcdserverpb.KV/Range", request.SerializeToString())
        found = pb.RangeResponse.FromString(body).kvs
        return {kv.key[len(prefix) :].decode(): kv.value.decode() for kv in found}

    async def call(self, method: str, request: Any) -> None:
        await self._channel.unary(f"/etcdserverpb.{method}", request.SerializeToString())

    async def __aenter__(self) -> Keys:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()


def config(
    folder: Path, service: Process, token: str, number: int = 1, **more: Any
) -> ServerConfig:
    settings: dict[str, Any] = {
        "name": f"m{number}",
        "discovery_token": token,
        "discovery_endpoints": (service.endpoint,),
        "initial_advertise_peer_urls": parse_urls(f"http://10.0.0.{number}:1"),
    }
    return config_of(folder / str(number), **(settings | more))


async def begun(config: ServerConfig) -> BootstrappedCluster:
    async with asyncio.timeout(STORY_SECONDS):
        return await new_cluster(config, FakeHttp(), FakeNames())


async def failure(config: ServerConfig) -> str:
    with pytest.raises(DiscoveryFailed) as caught:
        await begun(config)
    return str(caught.value)


@story
async def test_three_members_find_each_other(tmp_path: Path, service: Process) -> None:
    """Each waits for the others, and all come to the same cluster; the token counts for the ids. A
    fourth is too late. One whose first start was cut off registers again, and is let in."""
    async with Keys(service) as keys:
        await keys.put("three/_config/size", "3")
        first = asyncio.ensure_future(begun(config(tmp_path, service, "three", 1)))
        while not await keys.read("three/members"):
            assert not first.done()
        second = asyncio.ensure_future(begun(config(tmp_path, service, "three", 2)))
        while len(await keys.read("three/members")) < 2:
            assert not second.done()
        third = await begun(config(tmp_path, service, "three", 3))
        all_three = [await first, await second, third]
        ids = [member_id([f"http://10.0.0.{i}:1"], "three") for i in (1, 2, 3)]
        assert [who.member for who in all_three] == ids
        assert {who.cluster for who in all_three} == {cluster_id(ids)}
        assert [member.id for member in third.first] == sorted(ids)
        assert all(who.first == third.first for who in all_three)
        assert await keys.read("three/members/") == {
            f"{identity:x}": f"m{i}=http://10.0.0.{i}:1" for i, identity in enumerate(ids, 1)
        }
        assert await failure(config(tmp_path, service, "three", 4)) == (
            "failed to join discovery cluster (discovery: cluster is full)"
        )
        assert await begun(config(tmp_path, service, "three", 2)) == all_three[1]


@pytest.mark.parametrize("scheme", ["", "https://"])
@story
async def test_a_service_behind_tls(
    tmp_path: Path, reference: Binaries, members: MemberFactory, scheme: str
) -> None:
    """It wants a certificate, and has one itself. A bare endpoint is one for TLS if the other
    settings are."""
    authority = Authority(tmp_path / "tls")
    own, client = authority.issue("service"), authority.issue("client")
    service = members(reference.etcd)
    port = free_port()
    service.flags += [
        f"--listen-client-urls=http://{service.endpoint},https://127.0.0.1:{port}",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={authority.ca}",
        "--client-cert-auth",
    ]
    service.start()
    secure = {
        "discovery_endpoints": (f"{scheme}127.0.0.1:{port}",),
        "discovery_cert": client.cert,
        "discovery_key": client.key,
        "discovery_cacert": authority.ca,
    }
    async with Keys(service) as keys:
        await keys.put("tls/_config/size", "1")
        await begun(config(tmp_path, service, "tls", **secure))
        assert len(await keys.read("tls/members")) == 1
    missing = secure | {"discovery_cacert": str(tmp_path / "none")}
    text = await failure(config(tmp_path, service, "tls", **missing))
    assert text.endswith("none: no such file or directory")


@pytest.mark.parametrize(
    ("size", "why"),
    [("", "discovery: size key not found"), ("none", "discovery: size key is bad")],
)
@story
async def test_a_token_that_is_none(tmp_path: Path, service: Process, size: str, why: str) -> None:
    async with Keys(service) as keys:
        if size:
            await keys.put("bad/_config/size", size)
        text = await failure(config(tmp_path, service, "bad" if size else "unknown"))
        assert text == f"failed to join discovery cluster ({why})"


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ("m2=10.0.0.2:1", "discovery: invalid peer URL"),
        ("m2=http://10.0.0.1:1", "has duplicate url"),
        ("m1=http://10.0.0.2:1", 'several members named "m1"'),
    ],
)
@story
async def test_what_others_registered_makes_no_sense(
    tmp_path: Path, service: Process, other: str, why: str
) -> None:
    async with Keys(service) as keys:
        token = f"odd{other.encode().hex()}"
        await keys.put(f"{token}/_config/size", "2")
        await keys.put(f"{token}/members/2", other)
        with pytest.raises((DiscoveryFailed, BadInitialCluster), match=why):
            await begun(config(tmp_path, service, token))


def test_the_service_comes_late_and_goes_away(tmp_path: Path, reference: Binaries) -> None:
    """It is asked again and again, and what was registered before counts."""

    async def story() -> None:
        process = Process(reference.etcd, tmp_path / "service", flags=QUICK)
        waits: list[int] = []
        tried = asyncio.Event()

        def backoff(attempt: int) -> float:
            waits.append(attempt)
            tried.set()
            return 0.05

        settings = config(
            tmp_path, process, "late", discovery_request_timeout=1.0, discovery_dial_timeout=0.5
        )
        joining = asyncio.ensure_future(
            join_discovery(settings, MemberID(1), "m1=http://10.0.0.1:1", backoff=backoff)
        )
        try:
            await tried.wait()
            await asyncio.to_thread(process.spawn)
            await asyncio.to_thread(process.wait_ready)
            async with Keys(process) as keys:
                # The failures before it is there: no connection; then: no such token.
                with pytest.raises(DiscoveryFailed, match="size key not found"):
                    await joining
                assert waits[:1] == [1]
                await keys.put("late/_config/size", "2")
                joining = asyncio.ensure_future(
                    join_discovery(settings, MemberID(1), "m1=http://10.0.0.1:1", backoff=backoff)
                )
                while not await keys.read("late/members"):
                    assert not joining.done()
            tried.clear()
            await asyncio.to_thread(process.kill)
            await tried.wait()  # the watch broke
            await asyncio.to_thread(process.start)
            async with Keys(process) as keys:
                await keys.put("late/members/2", "m2=http://10.0.0.2:1")
                assert await joining == "m1=http://10.0.0.1:1,m2=http://10.0.0.2:1"
        finally:
            joining.cancel()
            if process.running:
                await asyncio.to_thread(process.kill)

    asyncio.run(asyncio.wait_for(story(), STORY_SECONDS))
