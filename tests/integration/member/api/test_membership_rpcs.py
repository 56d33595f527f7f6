"""Tests for the Cluster service, MoveLeader and Downgrade over gRPC.

The expected responses and status codes were observed on etcd 3.7.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    run_embedded_member,
    to_grpc_status,
)
from harness.grpc_client import (
    DOWNGRADE,
    MEMBER_LIST,
    MOVE_LEADER,
    STATUS,
    RpcMethod,
    make_rpc_method,
)
from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

MEMBER_ADD, MEMBER_REMOVE, MEMBER_UPDATE, MEMBER_PROMOTE = (
    make_rpc_method("Cluster", f"Member{name}") for name in ("Add", "Remove", "Update", "Promote")
)
UPDATED_PEER_URLS = ["http://127.0.0.1:1"]


async def get_only_member(client: MemberClient) -> pb.Member:
    (member,) = (await client.call(MEMBER_LIST)).members
    return member


@async_test
async def test_learner_is_added_updated_and_removed(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        voter = await get_only_member(client)
        added = await client.call(
            MEMBER_ADD, peerURLs=["http://127.0.0.1:2", " http://127.0.0.1:1"], isLearner=True
        )
        assert list(added.member.peerURLs) == ["http://127.0.0.1:1", "http://127.0.0.1:2"]
        assert added.member.isLearner
        assert (added.member.name, list(added.member.clientURLs)) == ("", [])
        assert sorted(m.ID for m in added.members) == [m.ID for m in added.members]
        assert {m.ID for m in added.members} == {voter.ID, added.member.ID}
        listed = (await client.call(MEMBER_LIST, linearizable=True)).members
        assert list(listed) == list(added.members)
        header = added.header
        assert (header.member_id, header.revision, header.raft_term) == (voter.ID, 0, 2)
        updated = await client.call(MEMBER_UPDATE, ID=added.member.ID, peerURLs=UPDATED_PEER_URLS)
        learner = next(m for m in updated.members if m.ID == added.member.ID)
        assert (list(learner.peerURLs), learner.isLearner) == (UPDATED_PEER_URLS, True)
        removed = await client.call(MEMBER_REMOVE, ID=added.member.ID)
        assert list(removed.members) == [voter]


@pytest.mark.parametrize(
    ("method", "fields", "error"),
    [
        (MEMBER_ADD, {}, errors.MemberBadURLs),
        (MEMBER_ADD, {"peerURLs": ["late"]}, errors.MemberBadURLs),
        (MEMBER_ADD, {"peerURLs": ["http://a:1/b"]}, errors.MemberBadURLs),
        (MEMBER_ADD, {"peerURLs": ["taken"]}, errors.PeerURLExist),
        (
            MEMBER_ADD,
            {"peerURLs": ["http://127.0.0.1:2"], "isLearner": True},
            errors.TooManyLearners,
        ),
        (MEMBER_REMOVE, {"ID": 1}, errors.MemberNotFound),
        (MEMBER_REMOVE, {"ID": "me"}, errors.MemberNotEnoughStarted),
        (MEMBER_UPDATE, {"ID": 1, "peerURLs": UPDATED_PEER_URLS}, errors.MemberNotFound),
        (MEMBER_UPDATE, {"ID": "learner", "peerURLs": ["taken"]}, errors.PeerURLExist),
        (MEMBER_UPDATE, {"ID": "learner"}, errors.MemberBadURLs),
        (MEMBER_PROMOTE, {"ID": 1}, errors.MemberNotFound),
        (MEMBER_PROMOTE, {"ID": "me"}, errors.MemberNotLearner),
        (MEMBER_PROMOTE, {"ID": "learner"}, errors.LearnerNotReady),
        (MOVE_LEADER, {"targetID": 1}, errors.BadLeaderTransferee),
        (MOVE_LEADER, {"targetID": "learner"}, errors.BadLeaderTransferee),
    ],
)
@async_test
async def test_invalid_membership_requests_are_rejected(
    tmp_path: Path, method: RpcMethod, fields: dict[str, Any], error: type[EtcdError]
) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        voter = await get_only_member(client)
        learner = await client.call(MEMBER_ADD, peerURLs=["http://127.0.0.1:3"], isLearner=True)
        member_ids = {"me": voter.ID, "learner": learner.member.ID}
        resolved_fields = {
            name: list(voter.peerURLs) if value == ["taken"] else member_ids.get(str(value), value)
            for name, value in fields.items()
        }
        before = (await client.call(MEMBER_LIST)).members
        assert await client.expect_error(method, **resolved_fields) == to_grpc_status(error)
        assert (await client.call(MEMBER_LIST)).members == before
        await client.put(b"k")


@async_test
async def test_max_learners_flag_raises_learner_limit(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, max_learners=2) as (_, client):
        for port in (1, 2):
            await client.call(MEMBER_ADD, peerURLs=[f"http://l:{port}"], isLearner=True)
        error = await client.expect_error(
            MEMBER_ADD, peerURLs=["http://127.0.0.1:4"], isLearner=True
        )
        assert error == to_grpc_status(errors.TooManyLearners)


# Downgrade


@async_test
async def test_downgrade_is_enabled_and_canceled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in etcd, a response has the version after the request, which a timer could have changed.
    monkeypatch.setattr("kvorum._member.server.server.VERSION_CHECK_INTERVAL_SECONDS", 3600)
    async with run_embedded_member(tmp_path) as (member, client):
        validate, enable, cancel = (
            getattr(pb.DowngradeRequest, name) for name in ("VALIDATE", "ENABLE", "CANCEL")
        )
        response = await client.call(DOWNGRADE, action=validate, version="3.6")
        assert (response.version, response.header.revision) == ("3.7", 1)
        assert (await client.call(DOWNGRADE, action=cancel)).version == "3.7"
        assert (await client.call(DOWNGRADE, action=enable, version="3.6.0")).version == "3.7"
        member_status = await client.call(STATUS)
        assert (member_status.downgradeInfo.enabled, member_status.downgradeInfo.targetVersion) == (
            True,
            "3.6.0",
        )
        while (await client.call(STATUS)).storageVersion != "3.6.0":
            member.server.versions.check_versions()
            await client.put(b"k")
        assert member.server.state.cluster.version == "3.6.0"
        assert (await client.call(DOWNGRADE, action=cancel)).version == "3.6"
        assert not (await client.call(STATUS)).downgradeInfo.enabled
        while (await client.call(STATUS)).storageVersion != "3.7.0":
            member.server.versions.check_versions()
            await client.put(b"k")


@pytest.mark.parametrize(
    ("action", "version", "expected"),
    [
        (0, "", to_grpc_status(errors.WrongDowngradeVersionFormat)),
        (1, "six", to_grpc_status(errors.WrongDowngradeVersionFormat)),
        (0, "3.5", to_grpc_status(errors.InvalidDowngradeTargetVersion)),
        (1, "3.7.0", to_grpc_status(errors.InvalidDowngradeTargetVersion)),
        (7, "3.6", (Code.UNKNOWN, "etcdserver: unknown method")),
    ],
)
@async_test
async def test_invalid_downgrades_are_rejected(
    tmp_path: Path, action: int, version: str, expected: tuple[Code, str]
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"k")
        assert await client.expect_error(DOWNGRADE, action=action, version=version) == expected
        assert member.server.state.cluster.downgrade_target == ""
