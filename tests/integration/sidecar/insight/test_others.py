"""Why a member does not answer, and how its clock differs, by connections that fail for real."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvorum.common.config import parse_urls
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.tls.rules import Rules
from kvorum.common.pb import insightpb as pb
from kvorum.common.types import MemberID
from kvorum.embed import Cluster, Member
from kvorum.member.membership import ClusterMember
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.sidecar.questions import Questions
from kvorum.sidecar.insight.others import Others
from tests.harness.certificates import Authority
from tests.harness.embedded import config_of, serving, story
from tests.harness.observing import insight_of
from tests.harness.ports import free_port


async def silence(url: str, rules: Rules | None = None) -> str:
    """The reason that is told of a member at this address."""
    http = HttpClient(Dialer(Credentials(rules) if rules else None))
    server: Any = Mock(http=http)
    server.parts.state.cluster.id = 1
    known: Any = SimpleNamespace(
        others=lambda: [ClusterMember(MemberID(2), (url,), "n2")],
        server=SimpleNamespace(ask=lambda _, *request: Questions.request(server, *request)),
    )
    try:
        [heard] = await Others(known).ask("Members", pb.MembersRequest(), pb.MembersResponse)
    finally:
        await http.close()
    return heard.silence


@story
async def test_nobody_listens() -> None:
    assert await silence(f"http://127.0.0.1:{free_port()}") == "connection refused"


@pytest.mark.slow
@story
async def test_somebody_listens_and_says_nothing() -> None:
    async def hold(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(hold, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    assert await silence(f"http://127.0.0.1:{port}") == "no response within 5 s"
    server.close()


@story
async def test_a_certificate_that_nobody_trusts(tmp_path: Path) -> None:
    own, foreign = Authority(tmp_path / "own"), Authority(tmp_path / "foreign")
    pair = foreign.issue("n2")
    peer = parse_urls("https://127.0.0.1:0")
    config = config_of(
        tmp_path,
        listen_peer_urls=peer,
        initial_advertise_peer_urls=peer,
        peer_cert_file=pair.cert,
        peer_key_file=pair.key,
    )
    async with Member(config) as member:
        url = str(member.config.listen_peer_urls[0])
        why = await silence(url, Rules(ca_file=own.ca))
        assert why.startswith("its certificate was rejected: ")


@story
async def test_a_clock_is_compared_with_that_of_whoever_asks(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        asked = pb.MembersRequest(local=True, clock=time.time() - 90)
        found: pb.MembersResponse = await (await insight_of(member)).ask("Members", asked)
        assert 90 <= found.members[0].clock_offset < 95


@pytest.mark.slow
@story
async def test_what_a_first_url_loses_is_no_difference_of_clocks() -> None:
    async def fail_late(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.3)
        writer.close()

    late = await asyncio.start_server(fail_late, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{late.sockets[0].getsockname()[1]}"
    async with Cluster(2, unsafe_no_fsync=True) as cluster:
        insight = await insight_of(cluster.members[0])
        [other] = insight.known.others()
        insight.known.members.remove(other)
        insight.known.members.append(other._replace(peer_urls=(url, *other.peer_urls)))
        found: pb.MembersResponse = await insight.ask("Members", pb.MembersRequest())
        assert [round(report.clock_offset, 1) for report in found.members] == [0, 0]
    late.close()


@story
async def test_a_certificate_that_ends_soon_is_found(tmp_path: Path) -> None:
    pair = Authority(tmp_path / "ca").issue("n1", days=32)  # it is 20 days old
    urls = parse_urls("https://127.0.0.1:0")
    config = config_of(
        tmp_path,
        listen_client_urls=urls,
        advertise_client_urls=urls,
        cert_file=pair.cert,
        key_file=pair.key,
    )
    async with Member(config) as member:
        insight = await insight_of(member)
        found: pb.DiagnoseResponse = await insight.ask("Diagnose", pb.DiagnoseRequest())
        [finding] = [one for one in found.findings if one.rule == "certificate"]
        assert finding.fault.replace("\xa0", " ") == "A certificate on m expires in 11 days."
        assert pair.cert in finding.figures
