"""Which member of a running cluster we are, and when it will not have us."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.config import parse_urls
from kvorum.common.types import MemberID
from kvorum.member.bootstrap.initial import parse_initial
from kvorum.member.bootstrap.join import join
from kvorum.member.bootstrap.same_urls import UrlMatcher
from kvorum.member.bootstrap.start import bootstrap
from kvorum.member.membership import ClusterMember
from kvorum.member.peer.http_client import HttpReply
from kvorum.member.raft.types import EMPTY_HARD_STATE, ConfState
from kvorum.member.server.booted import BootstrappedCluster
from kvorum.member.server.errors import CannotJoin
from tests.integration.member.bootstrap.boot_kit import config_of
from tests.integration.member.bootstrap.peer_fakes import (
    FakeHttp,
    FakeNames,
    members_reply,
    reply,
    version_reply,
)

A, B, ME = "http://10.0.0.1:1", "http://10.0.0.2:1", "http://10.0.0.9:1"
INITIAL = f"a={A},b={B},m={ME}"
ONE = ClusterMember(MemberID(1), (A,), "a", ("http://c:1",))
TWO = ClusterMember(MemberID(2), (B,), "b", ("http://c:2",))
NEW = ClusterMember(MemberID(9), (ME,))


def cluster(*members: ClusterMember, version: str = "3.7.0", going_down: str = "false") -> FakeHttp:
    """All members but the new one answer."""
    replies: dict[str, HttpReply] = {}
    for url in (A, B):
        replies[f"{url}/members"] = members_reply(*members)
        replies[f"{url}/version"] = version_reply(version)
        replies[f"{url}/downgrade/enabled"] = reply(going_down)
    return FakeHttp(replies)


def joined(
    folder: Path,
    http: FakeHttp,
    initial: str = INITIAL,
    names: FakeNames | None = None,
    **settings: Any,
) -> BootstrappedCluster:
    config = config_of(folder, initial_cluster_state="existing", **settings)

    async def ask() -> BootstrappedCluster:
        matcher = UrlMatcher(names or FakeNames(), patience=0)
        return await join(config, parse_initial(initial, "m", "tok"), http, matcher)

    return asyncio.run(ask())


def test_the_cluster_tells_who_we_are(tmp_path: Path) -> None:
    who = joined(tmp_path, cluster(TWO, NEW, ONE))
    assert who == BootstrappedCluster(MemberID(9), 0xABC, remotes=[ONE, TWO])


def test_names_of_hosts_count_as_their_addresses(tmp_path: Path) -> None:
    names = FakeNames({"a.example": "10.0.0.1", "m.example": "10.0.0.9"})
    initial = f"a=http://a.example:1,b={B},m=http://m.example:1"
    http = cluster(ONE, TWO, NEW)
    http.replies["http://a.example:1/members"] = http.replies[f"{A}/members"]
    assert joined(tmp_path, http, initial, names).member == 9


def test_the_first_that_answers_is_asked(tmp_path: Path) -> None:
    http = cluster(ONE, TWO, NEW)
    del http.replies[f"{A}/members"]
    assert joined(tmp_path, http).member == 9
    asked = [(place, seconds) for place, seconds in http.asked if place.endswith("/members")]
    assert asked == [(f"{A}/members", 10.0), (f"{B}/members", 10.0)]
    assert (f"{A}/version", 7.0) in http.asked


def test_a_member_that_does_not_know_us_yet_is_passed_over(tmp_path: Path) -> None:
    """A leader whose quorum we are needed for cannot tell the others of us before we are there."""
    http = cluster(ONE, TWO, NEW)
    for known in [(), (ONE, TWO)]:
        http.replies[f"{A}/members"] = members_reply(*known)
        assert joined(tmp_path, http).member == 9
    http.replies[f"{B}/members"] = members_reply(TWO)
    with pytest.raises(CannotJoin, match=r"1=a.* 2=b.*: member count is unequal"):
        joined(tmp_path, http)
    del http.replies[f"{B}/members"]
    with pytest.raises(CannotJoin, match="member count is unequal"):
        joined(tmp_path, http)


@pytest.mark.parametrize(
    "odd",
    [
        reply("not JSON", cluster="abc"),
        reply("{}", cluster="abc"),
        reply('[{"id":"x"}]', cluster="abc"),
        reply('[{"id":1,"peerURLs":7}]', cluster="abc"),
        reply("[]"),
        reply("[]", cluster="xyz"),
        reply(b"\xff", cluster="abc"),
        reply("404 page not found\n", status=404),
    ],
)
def test_odd_answers_are_passed_over(tmp_path: Path, odd: HttpReply) -> None:
    http = cluster(ONE, TWO, NEW)
    http.replies[f"{A}/members"] = odd
    assert joined(tmp_path, http).member == 9
    http.replies[f"{B}/members"] = odd
    with pytest.raises(CannotJoin, match="could not retrieve cluster information"):
        joined(tmp_path, http)


@pytest.mark.parametrize(
    ("members", "why"),
    [
        ([], "failed to get raft cluster member(s) from the given URLs"),
        ([ONE, TWO], "member count is unequal"),
        (
            [ONE, TWO, ClusterMember(MemberID(9), ("http://10.0.0.8:1",))],
            "PeerURLs: no match found for existing member (9, [http://10.0.0.8:1]), last resolver"
            f' error (resolved urls: "http://10.0.0.8:1" != "{ME}")',
        ),
    ],
)
def test_another_cluster_than_configured(
    tmp_path: Path, members: list[ClusterMember], why: str
) -> None:
    with pytest.raises(CannotJoin) as caught:
        joined(tmp_path, cluster(*members))
    text = str(caught.value)
    assert text.endswith(why)
    start = "error validating peerURLs {ClusterID:abc" if members else "cannot fetch cluster info"
    assert text.startswith(start)


def test_nobody_answers(tmp_path: Path) -> None:
    with pytest.raises(CannotJoin) as caught:
        joined(tmp_path, FakeHttp())
    assert str(caught.value) == (
        "cannot fetch cluster info from peer urls:"
        " could not retrieve cluster information from the given URLs"
    )


@pytest.mark.parametrize(
    ("version", "going_down", "fits"),
    [
        ("3.0.0", "false", True),
        ("3.5.0", "false", True),
        ("3.7.0", "false", True),
        ("2.9.0", "false", False),
        ("3.8.0", "false", False),
        ("4.0.0", "false", False),
        ("not_decided", "false", False),  # nobody is left who knows
        ("3.8.0", "true", True),  # it is on its way down to us
        ("3.7.0", "true", False),
        ("3.7.0", "nonsense", True),
    ],
)
def test_versions(tmp_path: Path, version: str, going_down: str, fits: bool) -> None:
    http = cluster(ONE, TWO, NEW, version=version, going_down=going_down)
    if fits:
        assert joined(tmp_path, http).member == 9
        return
    with pytest.raises(CannotJoin, match=r"^incompatible with current running cluster$"):
        joined(tmp_path, http)


def test_one_member_may_be_down_while_we_join(tmp_path: Path) -> None:
    http = cluster(ONE, TWO, NEW)
    del http.replies[f"{A}/version"], http.replies[f"{A}/downgrade/enabled"]
    assert joined(tmp_path, http).member == 9
    http.replies[f"{B}/version"] = version_reply("3.9.0")
    with pytest.raises(CannotJoin):
        joined(tmp_path, http)
    del http.replies[f"{B}/version"]
    with pytest.raises(CannotJoin):
        joined(tmp_path, http)


def test_too_many_learners(tmp_path: Path) -> None:
    learners = [ClusterMember(m.id, m.peer_urls, m.name, is_learner=True) for m in (TWO, NEW)]
    with pytest.raises(CannotJoin, match=r"^membership: too many learner members in cluster$"):
        joined(tmp_path, cluster(ONE, *learners))
    assert joined(tmp_path, cluster(ONE, *learners), max_learners=2).member == 9


def test_the_log_of_a_member_that_joins_is_empty(tmp_path: Path) -> None:
    """It must not begin with entries of its own; a start that was cut off goes on waiting, though
    the cluster may be another one by now."""
    config = config_of(
        tmp_path,
        initial_cluster_state="existing",
        initial_cluster=INITIAL,
        initial_advertise_peer_urls=parse_urls(ME),
    )
    for http, remotes in ((cluster(ONE, TWO, NEW), [ONE, TWO]), (FakeHttp(), [])):

        async def boot(http: FakeHttp = http) -> None:
            booted = await bootstrap(config, asyncio.get_running_loop(), http, FakeNames())
            try:
                assert (booted.cluster.local, booted.cluster.id) == (9, 0xABC)
                assert booted.cluster.members == {}
                assert booted.storage.initial_state() == (EMPTY_HARD_STATE, ConfState())
                assert booted.storage.last_index() == 0
                assert booted.remotes == remotes  # noqa: B023
            finally:
                booted.wal.close()
                booted.backend.close()

        asyncio.run(boot())
