"""Tests for the error messages and clock offsets that the peer client reports. The errors come from
real connection failures."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from harness.certificates import CertificateAuthority
from harness.embedded_cluster import Cluster
from harness.embedded_member import async_test, make_member_config, run_embedded_member
from harness.free_ports import free_port
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._common.types import MemberID
from kvorum._member.config import parse_urls
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.sidecar.ipc_handlers import SidecarIpcHandlers
from kvorum._operations.sidecar.insight.peer_client import PeerClient
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.pb import insightpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime


async def get_peer_error(url: str, policy: TlsConfig | None = None) -> str:
    """Query a peer at ``url`` and return the reported error."""
    http = HttpClient(Dialer(TlsCredentials(policy) if policy else None))
    server: Any = Mock(http=http)
    server.components.state.cluster.id = 1
    context: Any = SimpleNamespace(
        list_peers=lambda: [ClusterMember(MemberID(2), (url,), "n2")],
        server=SimpleNamespace(
            request=lambda _, *request: SidecarIpcHandlers.send_peer_request(server, *request)
        ),
    )
    try:
        [result] = await PeerClient(context).query_all_peers(
            "Members", pb.MembersRequest(), pb.MembersResponse
        )
    finally:
        await http.close()
    return result.error


@async_test
async def test_closed_port_is_reported_as_connection_refused() -> None:
    assert await get_peer_error(f"http://127.0.0.1:{free_port()}") == "connection refused"


@pytest.mark.slow
@async_test
async def test_unresponsive_peer_is_reported_as_timeout() -> None:
    async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(never_respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    assert await get_peer_error(f"http://127.0.0.1:{port}") == "no response within 5 s"
    server.close()


@async_test
async def test_untrusted_certificate_is_reported_as_rejected(tmp_path: Path) -> None:
    trusted_ca, untrusted_ca = (
        CertificateAuthority(tmp_path / "own"),
        CertificateAuthority(tmp_path / "foreign"),
    )
    key_pair = untrusted_ca.issue("n2")
    peer_urls = parse_urls("https://127.0.0.1:0")
    config = make_member_config(
        tmp_path,
        listen_peer_urls=peer_urls,
        initial_advertise_peer_urls=peer_urls,
        peer_cert_file=key_pair.cert,
        peer_key_file=key_pair.key,
    )
    async with Member(config) as member:
        url = str(member.config.listen_peer_urls[0])
        reason = await get_peer_error(url, TlsConfig(ca_file=trusted_ca.ca_file))
        assert reason.startswith("its certificate was rejected: ")


@async_test
async def test_clock_offset_is_relative_to_caller(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        request = pb.MembersRequest(local=True, clock=time.time() - 90)
        response: pb.MembersResponse = await (await get_sidecar_insight(member)).query(
            "Members", request
        )
        assert 90 <= response.members[0].clock_offset < 95


@pytest.mark.slow
@async_test
async def test_time_spent_on_failed_url_does_not_count_as_clock_offset() -> None:
    async def close_after_delay(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.3)
        writer.close()

    slow_server = await asyncio.start_server(close_after_delay, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{slow_server.sockets[0].getsockname()[1]}"
    async with Cluster(2, unsafe_no_fsync=True) as cluster:
        insight = await get_sidecar_insight(cluster.members[0])
        [peer] = insight.context.list_peers()
        insight.context.members.remove(peer)
        insight.context.members.append(peer._replace(peer_urls=(url, *peer.peer_urls)))
        response: pb.MembersResponse = await insight.query("Members", pb.MembersRequest())
        assert [round(report.clock_offset, 1) for report in response.members] == [0, 0]
    slow_server.close()


@async_test
async def test_expiring_certificate_is_diagnosed(tmp_path: Path) -> None:
    # The certificate is backdated by 20 days, so it expires in 12 days.
    key_pair = CertificateAuthority(tmp_path / "ca").issue("n1", days=32)
    urls = parse_urls("https://127.0.0.1:0")
    config = make_member_config(
        tmp_path,
        listen_client_urls=urls,
        advertise_client_urls=urls,
        cert_file=key_pair.cert,
        key_file=key_pair.key,
    )
    async with Member(config) as member:
        insight = await get_sidecar_insight(member)
        response: pb.DiagnoseResponse = await insight.query("Diagnose", pb.DiagnoseRequest())
        [finding] = [item for item in response.findings if item.rule == "certificate"]
        assert finding.fault.replace("\xa0", " ") == "A certificate on m expires in 11 days."
        assert key_pair.cert in finding.figures
