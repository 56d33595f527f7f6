"""Tests for joining a running cluster: how a member finds its own ID, and when joining fails."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum._common.types import MemberID
from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
from kvorum._member.bootstrap.join import join_existing_cluster
from kvorum._member.bootstrap.startup import bootstrap
from kvorum._member.bootstrap.url_match import UrlListComparator
from kvorum._member.config import parse_urls
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.raft.types import EMPTY_HARD_STATE, ConfState
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import ClusterJoinError
from tests.integration.member.bootstrap.datadir_fixtures import make_member_config
from tests.integration.member.bootstrap.network_fakes import (
    FakeHttpClient,
    FakeResolver,
    make_members_response,
    make_response,
    make_version_response,
)

URL_A, URL_B, LOCAL_URL = "http://10.0.0.1:1", "http://10.0.0.2:1", "http://10.0.0.9:1"
INITIAL_CLUSTER = f"a={URL_A},b={URL_B},m={LOCAL_URL}"
MEMBER_A = ClusterMember(MemberID(1), (URL_A,), "a", ("http://c:1",))
MEMBER_B = ClusterMember(MemberID(2), (URL_B,), "b", ("http://c:2",))
NEW_MEMBER = ClusterMember(MemberID(9), (LOCAL_URL,))


def make_fake_cluster(
    *members: ClusterMember, version: str = "3.7.0", downgrade_enabled: str = "false"
) -> FakeHttpClient:
    """Return a fake HTTP client for a cluster in which all members except the new one respond."""
    responses: dict[str, HttpClientResponse] = {}
    for url in (URL_A, URL_B):
        responses[f"{url}/members"] = make_members_response(*members)
        responses[f"{url}/version"] = make_version_response(version)
        responses[f"{url}/downgrade/enabled"] = make_response(downgrade_enabled)
    return FakeHttpClient(responses)


def join_cluster(
    directory: Path,
    http: FakeHttpClient,
    initial: str = INITIAL_CLUSTER,
    resolver: FakeResolver | None = None,
    **settings: Any,
) -> BootstrapMembership:
    config = make_member_config(directory, initial_cluster_state="existing", **settings)

    async def run_join() -> BootstrapMembership:
        matcher = UrlListComparator(resolver or FakeResolver(), timeout=0)
        return await join_existing_cluster(
            config, build_initial_cluster(initial, "m", "tok"), http, matcher
        )

    return asyncio.run(run_join())


def test_member_and_cluster_ids_come_from_peers(tmp_path: Path) -> None:
    result = join_cluster(tmp_path, make_fake_cluster(MEMBER_B, NEW_MEMBER, MEMBER_A))
    assert result == BootstrapMembership(MemberID(9), 0xABC, remotes=[MEMBER_A, MEMBER_B])


def test_host_names_match_their_resolved_addresses(tmp_path: Path) -> None:
    resolver = FakeResolver({"a.example": "10.0.0.1", "m.example": "10.0.0.9"})
    initial = f"a=http://a.example:1,b={URL_B},m=http://m.example:1"
    http = make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER)
    http.responses["http://a.example:1/members"] = http.responses[f"{URL_A}/members"]
    assert join_cluster(tmp_path, http, initial, resolver).member == 9


def test_member_list_comes_from_first_reachable_peer(tmp_path: Path) -> None:
    http = make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER)
    del http.responses[f"{URL_A}/members"]
    assert join_cluster(tmp_path, http).member == 9
    requests = [(url, timeout) for url, timeout in http.requests if url.endswith("/members")]
    assert requests == [(f"{URL_A}/members", 10.0), (f"{URL_B}/members", 10.0)]
    assert (f"{URL_A}/version", 7.0) in http.requests


def test_peer_with_stale_member_list_is_skipped(tmp_path: Path) -> None:
    """A follower's member list can be out of date: if the cluster has no quorum without the new
    member, followers might not learn about that member until it has started."""
    http = make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER)
    for stale_members in [(), (MEMBER_A, MEMBER_B)]:
        http.responses[f"{URL_A}/members"] = make_members_response(*stale_members)
        assert join_cluster(tmp_path, http).member == 9
    http.responses[f"{URL_B}/members"] = make_members_response(MEMBER_B)
    with pytest.raises(ClusterJoinError, match=r"1=a.* 2=b.*: member count is unequal"):
        join_cluster(tmp_path, http)
    del http.responses[f"{URL_B}/members"]
    with pytest.raises(ClusterJoinError, match="member count is unequal"):
        join_cluster(tmp_path, http)


@pytest.mark.parametrize(
    "malformed",
    [
        make_response("not JSON", cluster="abc"),
        make_response("{}", cluster="abc"),
        make_response('[{"id":"x"}]', cluster="abc"),
        make_response('[{"id":1,"peerURLs":7}]', cluster="abc"),
        make_response("[]"),
        make_response("[]", cluster="xyz"),
        make_response(b"\xff", cluster="abc"),
        make_response("404 page not found\n", status=404),
    ],
)
def test_malformed_responses_are_skipped(tmp_path: Path, malformed: HttpClientResponse) -> None:
    http = make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER)
    http.responses[f"{URL_A}/members"] = malformed
    assert join_cluster(tmp_path, http).member == 9
    http.responses[f"{URL_B}/members"] = malformed
    with pytest.raises(ClusterJoinError, match="could not retrieve cluster information"):
        join_cluster(tmp_path, http)


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ([], "failed to get raft cluster member(s) from the given URLs"),
        ([MEMBER_A, MEMBER_B], "member count is unequal"),
        (
            [MEMBER_A, MEMBER_B, ClusterMember(MemberID(9), ("http://10.0.0.8:1",))],
            "PeerURLs: no match found for existing member (9, [http://10.0.0.8:1]), last resolver"
            f' error (resolved urls: "http://10.0.0.8:1" != "{LOCAL_URL}")',
        ),
    ],
)
def test_join_fails_if_members_differ_from_config(
    tmp_path: Path, members: list[ClusterMember], reason: str
) -> None:
    with pytest.raises(ClusterJoinError) as exc_info:
        join_cluster(tmp_path, make_fake_cluster(*members))
    message = str(exc_info.value)
    assert message.endswith(reason)
    prefix = "error validating peerURLs {ClusterID:abc" if members else "cannot fetch cluster info"
    assert message.startswith(prefix)


def test_join_fails_if_no_peer_responds(tmp_path: Path) -> None:
    with pytest.raises(ClusterJoinError) as exc_info:
        join_cluster(tmp_path, FakeHttpClient())
    assert str(exc_info.value) == (
        "cannot fetch cluster info from peer urls:"
        " could not retrieve cluster information from the given URLs"
    )


@pytest.mark.parametrize(
    ("version", "downgrade_enabled", "compatible"),
    [
        ("3.0.0", "false", True),
        ("3.5.0", "false", True),
        ("3.7.0", "false", True),
        ("2.9.0", "false", False),
        ("3.8.0", "false", False),
        ("4.0.0", "false", False),
        ("not_decided", "false", False),  # no peer reports a cluster version
        ("3.8.0", "true", True),  # the cluster is downgrading to the local version
        ("3.7.0", "true", False),
        ("3.7.0", "nonsense", True),
    ],
)
def test_join_requires_compatible_cluster_version(
    tmp_path: Path, version: str, downgrade_enabled: str, compatible: bool
) -> None:
    http = make_fake_cluster(
        MEMBER_A, MEMBER_B, NEW_MEMBER, version=version, downgrade_enabled=downgrade_enabled
    )
    if compatible:
        assert join_cluster(tmp_path, http).member == 9
        return
    with pytest.raises(ClusterJoinError, match=r"^incompatible with current running cluster$"):
        join_cluster(tmp_path, http)


def test_version_check_tolerates_unreachable_peer(tmp_path: Path) -> None:
    http = make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER)
    del http.responses[f"{URL_A}/version"], http.responses[f"{URL_A}/downgrade/enabled"]
    assert join_cluster(tmp_path, http).member == 9
    http.responses[f"{URL_B}/version"] = make_version_response("3.9.0")
    with pytest.raises(ClusterJoinError):
        join_cluster(tmp_path, http)
    del http.responses[f"{URL_B}/version"]
    with pytest.raises(ClusterJoinError):
        join_cluster(tmp_path, http)


def test_join_fails_with_too_many_learners(tmp_path: Path) -> None:
    learners = [
        ClusterMember(m.id, m.peer_urls, m.name, is_learner=True) for m in (MEMBER_B, NEW_MEMBER)
    ]
    with pytest.raises(
        ClusterJoinError, match=r"^membership: too many learner members in cluster$"
    ):
        join_cluster(tmp_path, make_fake_cluster(MEMBER_A, *learners))
    assert (
        join_cluster(tmp_path, make_fake_cluster(MEMBER_A, *learners), max_learners=2).member == 9
    )


def test_joining_member_starts_with_empty_log(tmp_path: Path) -> None:
    """A joining member must not write initial entries.

    After an interrupted start, it keeps waiting for a leader even if the cluster has changed.
    """
    config = make_member_config(
        tmp_path,
        initial_cluster_state="existing",
        initial_cluster=INITIAL_CLUSTER,
        initial_advertise_peer_urls=parse_urls(LOCAL_URL),
    )
    for http, remotes in (
        (make_fake_cluster(MEMBER_A, MEMBER_B, NEW_MEMBER), [MEMBER_A, MEMBER_B]),
        (FakeHttpClient(), []),
    ):

        async def bootstrap_and_check(http: FakeHttpClient = http) -> None:
            booted = await bootstrap(config, asyncio.get_running_loop(), http, FakeResolver())
            try:
                assert (booted.cluster.local, booted.cluster.id) == (9, 0xABC)
                assert booted.cluster.members == {}
                assert booted.storage.initial_state() == (EMPTY_HARD_STATE, ConfState())
                assert booted.storage.last_index() == 0
                assert booted.remotes == remotes  # noqa: B023
            finally:
                booted.wal.close()
                booted.backend.close()

        asyncio.run(bootstrap_and_check())
