"""A member cannot bootstrap a second time in a cluster where it has already run."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum._common.types import MemberID
from kvorum._member.bootstrap.new_cluster import resolve_new_cluster
from kvorum._member.membership import ClusterMember
from kvorum._member.server.bootstrap_result import BootstrapMembership
from kvorum._member.server.errors import BadInitialClusterError
from tests.integration.member.bootstrap.datadir_fixtures import (
    LOCAL_ID,
    PEER_URL,
    make_member_config,
)
from tests.integration.member.bootstrap.network_fakes import (
    FakeHttpClient,
    FakeResolver,
    make_members_response,
)

URL_A, URL_B = "http://10.0.0.1:1", "http://10.0.0.2:1"
OTHER_MEMBER = ClusterMember(MemberID(1), (URL_A,), "a", ("http://c:1",))


def bootstrap_cluster(directory: Path, http: FakeHttpClient) -> BootstrapMembership:
    config = make_member_config(directory, initial_cluster=f"m={PEER_URL},b={URL_B},a={URL_A}")
    return asyncio.run(resolve_new_cluster(config, http, FakeResolver()))


def test_bootstrap_succeeds_before_peers_start(tmp_path: Path) -> None:
    http = FakeHttpClient()
    result = bootstrap_cluster(tmp_path, http)
    assert http.requests == [(f"{URL_A}/members", 1.0), (f"{URL_B}/members", 1.0)]
    assert result.member == LOCAL_ID
    assert [member.name for member in result.initial_members] == [
        member.name for member in sorted(result.initial_members, key=lambda member: member.id)
    ]
    assert {member.name for member in result.initial_members} == {"m", "a", "b"}
    assert not result.remotes


@pytest.mark.realtime
@pytest.mark.parametrize(
    "members",
    [
        (OTHER_MEMBER,),  # the peer does not list the local member
        # The local member never published client URLs.
        (OTHER_MEMBER, ClusterMember(LOCAL_ID, (PEER_URL,), "m")),
    ],
)
def test_bootstrap_succeeds_if_peers_have_no_record_of_previous_run(
    tmp_path: Path, members: tuple[ClusterMember, ...]
) -> None:
    assert (
        bootstrap_cluster(
            tmp_path, FakeHttpClient({f"{URL_B}/members": make_members_response(*members)})
        ).member
        == LOCAL_ID
    )


def test_already_bootstrapped_member_is_rejected(tmp_path: Path) -> None:
    published_member = ClusterMember(LOCAL_ID, (PEER_URL,), "m", ("http://c:2",))
    with pytest.raises(
        BadInitialClusterError, match=f"^member {LOCAL_ID:x} has already been bootstrapped$"
    ):
        bootstrap_cluster(
            tmp_path,
            FakeHttpClient(
                {f"{URL_B}/members": make_members_response(OTHER_MEMBER, published_member)}
            ),
        )
