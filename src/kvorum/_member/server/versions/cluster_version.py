"""The cluster version. The leader queries all members for their releases, and proposes the lowest
one."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from kvorum._common.gocompat.json import parse_json
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster, Version, parse_version
from kvorum._member.membership.cluster_version import (
    MAX_SUPPORTED_VERSION,
    InvalidDowngradeError,
    decide_cluster_version,
)
from kvorum._member.peer.http_client import HttpClient, fetch_from_member
from kvorum._member.server.consensus.proposer import CallbackCaller, Proposer
from kvorum._wire.pb import membershippb
from kvorum.version import ETCD_VERSION

VERSION_CHECK_INTERVAL_SECONDS: Final = 4.0
"""Seconds between two checks of the releases, as in etcd."""

lg = get_logger()


class MemberVersionFetcher:
    """Queries the members for their releases. ``timeout`` applies to each URL of a member, in
    seconds."""

    def __init__(self, cluster: RaftCluster, http: HttpClient, timeout: float) -> None:
        self._cluster = cluster
        self._http = http
        self._timeout = timeout

    async def fetch_all(self) -> dict[MemberID, str | None]:
        """Return the release of every member, such as "3.6.1", or None for a member that does not
        respond."""
        others = self._cluster.remote_members()
        results = await asyncio.gather(*(self._fetch_version(member) for member in others))
        releases: dict[MemberID, str | None] = {self._cluster.local: ETCD_VERSION}
        releases.update(
            (member.id, release) for member, release in zip(others, results, strict=True)
        )
        return releases

    async def _fetch_version(self, member: ClusterMember) -> str | None:
        return await fetch_from_member(
            self._http,
            member,
            "/version",
            lambda response: str(parse_json(response.body)["etcdserver"]),
            timeout=self._timeout,
            failure_message="failed to get version",
        )


@dataclass(eq=False, repr=False, kw_only=True)
class ClusterVersionMonitor:
    """Proposes a new cluster version when the releases of the members require it. Only the leader
    does this."""

    cluster: RaftCluster
    proposer: Proposer
    member_versions: MemberVersionFetcher
    spawn: Callable[[Coroutine[Any, Any, None]], object]

    _busy = False  # true from querying the members until the proposal completes

    def update_if_needed(self) -> None:
        """Start checking whether the cluster version must change. This is called when this member
        becomes the leader, and every `VERSION_CHECK_INTERVAL_SECONDS` seconds. It does nothing
        while an earlier call is in progress."""
        if self._busy or self._is_at_final_version():
            return
        self._busy = True
        if self.cluster.remote_members():
            self.spawn(self._fetch_versions_and_propose())
        else:  # a cluster of one has no other members to query
            self._decide_and_propose_version({self.cluster.local: ETCD_VERSION})

    def _is_at_final_version(self) -> bool:
        """Whether the version cannot change. This is the case if it is this member's own release,
        which is the upper limit, and there is no downgrade."""
        cluster = self.cluster
        return (
            parse_version(cluster.version) == MAX_SUPPORTED_VERSION and not cluster.downgrade_target
        )

    async def _fetch_versions_and_propose(self) -> None:
        try:
            releases = await self.member_versions.fetch_all()
        except BaseException:
            # Otherwise, no later call would query the members again.
            self._busy = False
            raise
        self._decide_and_propose_version(releases)

    def _decide_and_propose_version(self, releases: dict[MemberID, str | None]) -> None:
        cluster = self.cluster
        versions = [self._parse_server_version(member, text) for member, text in releases.items()]
        target = parse_version(cluster.downgrade_target)
        try:
            version = decide_cluster_version(parse_version(cluster.version), versions, target)
        except InvalidDowngradeError as error:
            # For example, an operator has started a downgrade and upgraded a member at the same
            # time.
            lg.error("failed to monitor cluster version", error=str(error))
            version = None
        if version is None:
            self._busy = False
            return
        assert version <= MAX_SUPPORTED_VERSION, (
            version,
            MAX_SUPPORTED_VERSION,
        )  # a higher one would crash every member of this release
        lg.info("updating cluster version", old=cluster.version, new=str(version))
        request = membershippb.ClusterVersionSetRequest(ver=str(version))
        self.proposer.propose(
            "cluster_version_set", request, CallbackCaller(self._on_proposal_done)
        )

    def _parse_server_version(self, member: MemberID, release: str | None) -> Version | None:
        if release is None:
            return None
        version = parse_version(release)
        fields = {"remote_member_id": f"{member:x}", "remote_member_version": release}
        if version is None:
            lg.warn("failed to parse server version of remote member", **fields)
        elif version > MAX_SUPPORTED_VERSION:
            # Such a member joined during an upgrade. The cluster version stays at the lowest
            # release.
            lg.warn("leader found higher-versioned member", local=ETCD_VERSION, **fields)
        return version

    def _on_proposal_done(self, error: str) -> None:
        self._busy = False
        if error:
            lg.warn("failed to update cluster version", error=error)


def encode_version_response(cluster_version: str, storage_version: str) -> bytes:
    """Return the response to ``/version``: JSON with the fields in etcd's order. An argument is an
    empty string if that version is not known yet."""
    versions = {
        "etcdserver": ETCD_VERSION,
        # These are etcd's placeholders for versions that are not known yet.
        "etcdcluster": cluster_version or "not_decided",
        "storage": storage_version or "unknown",
    }
    return json.dumps(versions, separators=(",", ":")).encode()
