"""Tests for discovering the initial cluster from DNS SRV records."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import uvloop

from harness.async_runner import async_test
from harness.dns_server import run_dns_server
from kvorum._member.bootstrap.discovery_srv import discover_members_by_srv
from kvorum._member.bootstrap.dns_resolver import DnsLookupError
from kvorum._member.bootstrap.new_cluster import resolve_new_cluster
from kvorum._member.config import ServerConfig, parse_urls
from kvorum._member.membership import compute_member_id
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import BadInitialClusterError
from tests.integration.member.bootstrap.datadir_fixtures import make_member_config
from tests.integration.member.bootstrap.network_fakes import FakeHttpClient

pytestmark = pytest.mark.realtime

HTTP_SERVICE, HTTPS_SERVICE = "_etcd-server._tcp.example.", "_etcd-server-ssl._tcp.example."
A_RECORDS = {(f"{name}.example.", "A"): [f"10.0.0.{i}"] for i, name in enumerate("abc", 1)}
SRV_RECORDS = ["0 0 2380 c.example.", "0 0 2380 a.example.", "0 5 2380 b.example."]


def make_srv_config(
    directory: Path, advertised: str = "http://b.example:2380", **overrides: Any
) -> ServerConfig:
    settings = {"discovery_srv": "example", "initial_advertise_peer_urls": parse_urls(advertised)}
    return make_member_config(directory, **(settings | overrides))


def discover_cluster(config: ServerConfig, records: Mapping[tuple[str, str], list[str]]) -> str:
    async def query_dns() -> str:
        async with run_dns_server(A_RECORDS | dict(records)) as resolver:
            return await discover_members_by_srv(config, resolver)

    return uvloop.run(query_dns())


def expect_discovery_error(
    config: ServerConfig, records: Mapping[tuple[str, str], list[str]]
) -> str:
    with pytest.raises(BadInitialClusterError) as exc_info:
        discover_cluster(config, records)
    message = str(exc_info.value)
    assert message.startswith("error setting up initial cluster: ")
    return message


def test_each_srv_record_becomes_member(tmp_path: Path) -> None:
    """The SRV record that points to the local member is given that member's name, whether the
    member advertises a host name or an IP address."""
    expected = "m=http://b.example:2380,0=http://a.example:2380,1=http://c.example:2380"
    for advertised in ("http://b.example:2380", "http://10.0.0.2:2380"):
        assert (
            discover_cluster(
                make_srv_config(tmp_path, advertised), {(HTTP_SERVICE, "SRV"): SRV_RECORDS}
            )
            == expected
        )


def test_member_ids_are_derived_from_srv_host_names(tmp_path: Path) -> None:
    async def bootstrap_cluster() -> BootstrapMembership:
        async with run_dns_server(A_RECORDS | {(HTTP_SERVICE, "SRV"): SRV_RECORDS}) as resolver:
            return await resolve_new_cluster(
                make_srv_config(tmp_path, "http://10.0.0.2:2380"), FakeHttpClient(), resolver
            )

    result = asyncio.run(bootstrap_cluster())
    ids = {name: compute_member_id([f"http://{name}.example:2380"], "tok1") for name in "abc"}
    assert result.member == ids["b"]
    assert [member.id for member in result.initial_members] == sorted(ids.values())


def test_ssl_records_yield_https_urls(tmp_path: Path) -> None:
    initial_cluster = discover_cluster(
        make_srv_config(tmp_path, "https://b.example:2380"), {(HTTPS_SERVICE, "SRV"): SRV_RECORDS}
    )
    assert initial_cluster.startswith("m=https://b.example:2380,0=https://a.example:2380")


def test_srv_name_is_appended_to_service(tmp_path: Path) -> None:
    config = make_srv_config(tmp_path, discovery_srv_name="blue")
    records = {("_etcd-server-blue._tcp.example.", "SRV"): SRV_RECORDS[2:]}
    assert discover_cluster(config, records) == "m=http://b.example:2380"
    assert "_etcd-server-ssl-blue._tcp.example" in expect_discovery_error(
        config, {(HTTP_SERVICE, "SRV"): SRV_RECORDS}
    )


def test_discovery_fails_without_records(tmp_path: Path) -> None:
    assert expect_discovery_error(make_srv_config(tmp_path), {}) == (
        "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl"
        " lookup _etcd-server-ssl._tcp.example: no such host; error querying DNS SRV records for"
        " _etcd-server lookup _etcd-server._tcp.example: no such host"
    )


def test_discovery_fails_without_local_record(tmp_path: Path) -> None:
    message = expect_discovery_error(
        make_srv_config(tmp_path, "http://10.0.0.9:2380"), {(HTTP_SERVICE, "SRV"): SRV_RECORDS}
    )
    assert message.endswith('cannot find local etcd member "m" in SRV records')


def test_discovery_fails_on_scheme_mismatch(tmp_path: Path) -> None:
    """Discovery must fail, because peers would use the URL scheme from the SRV record and would be
    unable to reach the member."""
    message = expect_discovery_error(
        make_srv_config(tmp_path), {(HTTPS_SERVICE, "SRV"): SRV_RECORDS[2:]}
    )
    assert (
        "bootstrap at https://b.example:2380 from DNS for etcd-server-ssl has scheme mismatch with"
        " expected peer http://b.example:2380"
    ) in message


def test_unresolvable_targets_are_skipped(tmp_path: Path) -> None:
    records = {(HTTP_SERVICE, "SRV"): ["0 0 2380 z.example.", SRV_RECORDS[2]]}
    assert discover_cluster(make_srv_config(tmp_path), records) == "m=http://b.example:2380"
    assert "z.example" in expect_discovery_error(
        make_srv_config(tmp_path), {(HTTP_SERVICE, "SRV"): ["0 0 2380 z.example."]}
    )


@async_test
async def test_lookup_fails_when_name_server_is_down(tmp_path: Path) -> None:
    async with run_dns_server({}) as resolver:
        pass
    resolver._dns_client.lifetime = 0.2
    with pytest.raises(DnsLookupError, match=r"lookup _x\._tcp\.example: "):
        await resolver.resolve_srv("x", "example")
