"""Tests for deciding the cluster version, for downgrades, and for storage version migrations."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from typing import Any

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import Version
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.types import ConfChange, Entry, EntryType
from kvorum._member.server.consensus.request_codec import RequestIdGenerator, encode_request
from kvorum._member.server.versions.cluster_version import (
    ClusterVersionMonitor,
    MemberVersionFetcher,
)
from kvorum._member.server.versions.downgrade import DowngradeManager
from kvorum._member.server.versions.storage_version import (
    StorageMigrationError,
    detect_storage_version,
    get_target_storage_version,
    migrate_storage_schema,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    THIRD_ID,
    FakeHttpResponse,
    MembershipHarness,
    RecordedRequest,
    make_member,
    make_peer_url,
    run_in_new_loop,
)


class ClusterVersionHarness(MembershipHarness):
    """A leader with fake peers. ``version_responses`` maps each peer's URL to its ``/version``
    response."""

    def __init__(self, *peers: MemberID) -> None:
        super().__init__([make_member(LOCAL_ID), *(make_member(peer) for peer in peers)])
        self.tasks: list[asyncio.Task[None]] = []
        self.version_responses: dict[str, str] = {}
        self.http.handler = self._handle_version_request
        versions = MemberVersionFetcher(self.cluster, self.http, 1.0)
        self.version = ClusterVersionMonitor(
            cluster=self.cluster,
            proposer=self.proposer,
            member_versions=versions,
            spawn=self._spawn,
        )
        self.downgrades = DowngradeManager(
            cluster=self.cluster,
            proposer=self.proposer,
            reads=self.reads,
            member_versions=versions,
        )

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(self.loop.create_task(coroutine))

    def _handle_version_request(self, request: RecordedRequest) -> FakeHttpResponse | Exception:
        assert (request.method, request.path) == ("GET", "/version")
        body = self.version_responses.get(request.url)
        if body is None:
            return ConnectionRefusedError()
        return FakeHttpResponse(200, body.encode())

    def set_peer_version(self, member: MemberID, release: str) -> None:
        document = {"etcdserver": release, "etcdcluster": "3.5.0"}
        self.version_responses[make_peer_url(member)] = json.dumps(document)

    async def run_version_check(self) -> list[str]:
        """Run a version check and return the cluster versions it proposes, if any."""
        self.version.update_if_needed()
        tasks, self.tasks = self.tasks, []
        await asyncio.gather(*tasks)
        return [entry.local.request.ver for entry in self.proposer.take_batch()]

    def complete_proposal(self, error: type[EtcdError] | None = None) -> None:
        """Apply the pending proposal, or fail it with ``error``."""
        (proposal,) = list(self.proposer.pending.values())
        self.proposer.pop_pending(proposal.id)
        if error is None:
            self.cluster.set_version(proposal.request.ver)
            proposal.caller.reply(b"")
        else:
            proposal.caller.fail(error.code, error.message)


@run_in_new_loop
async def test_single_member_proposes_version_immediately() -> None:
    harness = ClusterVersionHarness()
    harness.version.update_if_needed()
    assert harness.tasks == []
    assert [e.local.request.ver for e in harness.proposer.take_batch()] == ["3.7.0"]
    harness.complete_proposal()
    assert await harness.run_version_check() == []


@run_in_new_loop
async def test_cluster_version_is_lowest_member_version() -> None:
    harness = ClusterVersionHarness(SECOND_ID, THIRD_ID)
    harness.set_peer_version(SECOND_ID, "3.5.1")
    harness.set_peer_version(THIRD_ID, "3.7.1")
    assert await harness.run_version_check() == ["3.5.0"]
    harness.complete_proposal()
    assert await harness.run_version_check() == []
    harness.set_peer_version(SECOND_ID, "3.7.1")
    assert await harness.run_version_check() == ["3.7.0"]
    harness.complete_proposal()
    request_count = len(harness.http.requests)
    assert await harness.run_version_check() == []
    # Peers are no longer polled once the cluster has reached the highest version.
    assert len(harness.http.requests) == request_count


@pytest.mark.parametrize("document", ["", "[]", "{}", '{"etcdserver":"x"}', "null"])
@run_in_new_loop
async def test_malformed_version_response_blocks_upgrade(document: str) -> None:
    harness = ClusterVersionHarness(SECOND_ID)
    harness.cluster.set_version("3.5.0")
    harness.version_responses[make_peer_url(SECOND_ID)] = document
    assert await harness.run_version_check() == []


@run_in_new_loop
async def test_version_check_still_runs_after_cancellation() -> None:
    harness = ClusterVersionHarness(SECOND_ID)
    harness.set_peer_version(SECOND_ID, "3.7.1")
    harness.version.update_if_needed()
    await asyncio.sleep(0)
    harness.tasks[0].cancel()
    await asyncio.wait(harness.tasks)
    harness.tasks.clear()
    assert await harness.run_version_check() == ["3.7.0"]


@run_in_new_loop
async def test_downgrade_lowers_cluster_version() -> None:
    harness = ClusterVersionHarness(SECOND_ID)
    harness.set_peer_version(SECOND_ID, "3.7.1")
    harness.cluster.set_version("3.7.0")
    harness.cluster.set_downgrade(True, "3.6.0")
    assert await harness.run_version_check() == ["3.6.0"]
    harness.complete_proposal()
    assert await harness.run_version_check() == []
    harness.set_peer_version(SECOND_ID, "3.6.4")
    assert await harness.run_version_check() == []
    harness.cluster.set_downgrade(False, "")
    assert await harness.run_version_check() == []
    harness.set_peer_version(SECOND_ID, "3.7.1")
    assert await harness.run_version_check() == ["3.7.0"]


@run_in_new_loop
async def test_invalid_downgrade_target_is_ignored() -> None:
    harness = ClusterVersionHarness(SECOND_ID)
    harness.set_peer_version(SECOND_ID, "3.7.1")
    harness.cluster.set_version("3.7.0")
    harness.cluster.set_downgrade(True, "3.5.0")
    assert await harness.run_version_check() == []
    harness.cluster.set_downgrade(True, "3.6.0")
    assert await harness.run_version_check() == ["3.6.0"]


# Downgrades


@pytest.mark.parametrize(
    ("target", "version", "active_target", "error"),
    [
        ("3.6", "3.7.0", "", None),
        ("3.6.0", "3.7.0", "", None),
        ("3.5", "3.7.0", "", errors.InvalidDowngradeTargetVersion),
        ("3.7", "3.7.0", "", errors.InvalidDowngradeTargetVersion),
        ("3.6", "3.7.0", "3.6.0", errors.DowngradeInProcess),
        ("3.5", "3.7.0", "3.6.0", errors.InvalidDowngradeTargetVersion),
        ("3.6", "", "", errors.ClusterVersionUnavailable),
        ("six", "3.7.0", "", errors.WrongDowngradeVersionFormat),
    ],
)
@run_in_new_loop
async def test_downgrade_target_is_validated(
    target: str, version: str, active_target: str, error: type[EtcdError] | None
) -> None:
    harness = ClusterVersionHarness()
    if version:
        harness.cluster.set_version(version)
    if active_target:
        harness.cluster.set_downgrade(True, active_target)
    if error is None:
        assert await harness.downgrades.validate(target) == version
    else:
        with pytest.raises(error):
            await harness.downgrades.validate(target)
        with pytest.raises(error):
            await harness.downgrades.enable(target)
    assert harness.proposer.take_batch() == []


@run_in_new_loop
async def test_downgrade_is_enabled_and_canceled() -> None:
    harness = ClusterVersionHarness()
    harness.cluster.set_version("3.7.0")
    task = asyncio.ensure_future(harness.downgrades.enable("3.6"))
    (proposal,) = await harness.wait_for_proposals()
    assert (proposal.kind, proposal.request.enabled, proposal.request.ver) == (
        "downgrade_info_set",
        True,
        "3.6.0",
    )
    proposal.caller.reply(b"")
    assert await task == "3.7.0"
    harness.cluster.set_downgrade(True, "3.6.0")
    task = asyncio.ensure_future(harness.downgrades.cancel())
    (proposal,) = await harness.wait_for_proposals()
    assert proposal.request.SerializeToString() == b""
    proposal.caller.reply(b"")
    assert await task == "3.7.0"


@run_in_new_loop
async def test_downgrade_requests_time_out_without_leader() -> None:
    harness = ClusterVersionHarness()
    harness.cluster.set_version("3.7.0")
    harness.reads.close(errors.Timeout)
    for operation in (harness.downgrades.validate("3.6"), harness.downgrades.enable("3.6")):
        with pytest.raises(errors.Timeout):
            await operation


@run_in_new_loop
async def test_leader_ends_downgrade_when_all_members_reach_target() -> None:
    harness = ClusterVersionHarness(SECOND_ID)
    harness.cluster.set_version("3.6.0")
    await harness.downgrades.finish_if_complete()  # no downgrade is in progress
    assert harness.http.requests == []
    harness.cluster.set_downgrade(True, "3.6.0")
    harness.set_peer_version(SECOND_ID, "3.6.4")
    await harness.downgrades.finish_if_complete()
    assert harness.proposer.take_batch() == []  # the local member is still on 3.7
    del harness.version_responses[make_peer_url(SECOND_ID)]
    await harness.downgrades.finish_if_complete()
    harness.cluster.set_downgrade(True, "3.7.0")
    harness.set_peer_version(SECOND_ID, "3.7.4")
    task = asyncio.ensure_future(harness.downgrades.finish_if_complete())
    (proposal,) = await harness.wait_for_proposals()
    # This call does nothing, because the previous check is still running.
    await harness.downgrades.finish_if_complete()
    assert harness.proposer.take_batch() == []
    proposal.caller.reply(b"")
    await task


# Storage


def read_storage_version(buckets: InMemoryBackend) -> str | None:
    value = buckets.data.get("meta", {}).get(b"storageVersion")
    return value.decode() if value is not None else None


def test_storage_version_is_detected_from_meta_bucket() -> None:
    buckets = InMemoryBackend()
    assert detect_storage_version(buckets, Term(0)) is None
    assert detect_storage_version(buckets, Term(2)) == (3, 5)
    buckets.put("meta", b"storageVersion", b"3.6.0")
    assert detect_storage_version(buckets, Term(2)) == (3, 6)


def test_target_storage_version_follows_cluster_version() -> None:
    assert get_target_storage_version(None) is None
    assert get_target_storage_version(Version(3, 0)) is None
    assert get_target_storage_version(Version(3, 5)) == (3, 5)


@pytest.mark.parametrize(
    ("current", "target", "steps", "stored_version"),
    [
        ((3, 5), (3, 7), [(3, 6), (3, 7)], "3.7.0"),
        ((3, 6), (3, 7), [(3, 7)], "3.7.0"),
        ((3, 7), (3, 7), [], None),
        ((3, 7), (3, 6), [(3, 6)], "3.6.0"),
        ((3, 7), (3, 5), [(3, 6), (3, 5)], None),
    ],
)
def test_migration_steps_through_each_minor_version(
    current: tuple[int, int],
    target: tuple[int, int],
    steps: list[Version],
    stored_version: str | None,
) -> None:
    buckets = InMemoryBackend()
    assert migrate_storage_schema(buckets, Version(*current), Version(*target), []) == steps
    assert read_storage_version(buckets) == stored_version


@pytest.mark.parametrize(
    ("current", "target", "message"),
    [
        (None, (3, 7), "missing term information"),
        ((3, 7), (4, 0), "changing major"),
        ((3, 7), (3, 8), 'version "3.8.0" is not supported'),
        ((3, 7), (3, 4), 'version "3.4.0" is not supported'),
        ((3, 4), (3, 7), 'version "3.4.0" is not supported'),
    ],
)
def test_unsupported_migration_is_rejected(
    current: tuple[int, int] | None, target: tuple[int, int], message: str
) -> None:
    buckets = InMemoryBackend()
    with pytest.raises(StorageMigrationError, match=message):
        migrate_storage_schema(
            buckets, Version(*current) if current else None, Version(*target), []
        )
    assert read_storage_version(buckets) is None


def make_request_entry(kind: str, message: Any) -> Entry:
    _, request_id = RequestIdGenerator(LOCAL_ID, 0).next_with_varint()
    data = encode_request(kind, message.SerializeToString(), request_id)
    return Entry(Term(2), Index(9), EntryType.NORMAL, data)


def test_downgrade_fails_if_wal_has_newer_entries() -> None:
    """The newer entry is a `DowngradeVersionTestRequest`, which etcd's own tests also use for this
    purpose."""
    version_entry = make_request_entry(
        "downgrade_version_test", pb.DowngradeVersionTestRequest(ver="3.7.0")
    )
    with pytest.raises(
        StorageMigrationError, match=r"WAL contains newer entries.*\(3.6.0\).*\(3.7.0\)"
    ):
        migrate_storage_schema(InMemoryBackend(), Version(3, 7), Version(3, 6), [version_entry])
    assert migrate_storage_schema(
        InMemoryBackend(), Version(3, 6), Version(3, 7), [version_entry]
    ) == [(3, 7)]
    version_entry = make_request_entry(
        "downgrade_version_test", pb.DowngradeVersionTestRequest(ver="nonsense")
    )
    with pytest.raises(StorageMigrationError):
        migrate_storage_schema(InMemoryBackend(), Version(3, 6), Version(3, 5), [version_entry])


def test_downgrade_succeeds_if_wal_is_compatible() -> None:
    v2 = b"\x08\x07\x12\x03PUT\x1a\x0a/0/version"
    log = [
        Entry(Term(2), Index(5), EntryType.NORMAL, b""),
        Entry(Term(2), Index(6), EntryType.NORMAL, v2),
        Entry(Term(2), Index(7), *encode_conf_change(ConfChange(node_id=LOCAL_ID))),
        make_request_entry("put", pb.PutRequest(key=b"k")),
    ]
    assert migrate_storage_schema(InMemoryBackend(), Version(3, 7), Version(3, 5), log) == [
        (3, 6),
        (3, 5),
    ]
