"""The HTTP requests that a starting member sends to running ones, on their peer ports."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeVar

from kvorum._common.gocompat.json import parse_json
from kvorum._common.log import get_logger
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse, fetch_from_member

MEMBERS_PATH: Final = "/members"
VERSION_PATH: Final = "/version"
DOWNGRADE_PATH: Final = "/downgrade/enabled"
CLUSTER_ID_HEADER: Final = "x-etcd-cluster-id"
_HEX_ID_PATTERN: Final = re.compile("[0-9a-fA-F]{1,16}")

T = TypeVar("T")

lg = get_logger()


class RunningClusterInfo(NamedTuple):
    """A cluster as described by one of its members. ``members`` are sorted by id."""

    id: int
    members: list[ClusterMember]


class ClusterUnreachableError(Exception):
    """Raised when none of the URLs has returned a list of members."""


class PeerQueryClient(NamedTuple):
    """Queries members at their peer URLs. ``timeout`` is in seconds, for each request."""

    http: HttpClient
    timeout: float

    async def fetch_cluster(
        self, urls: Iterable[str], *, quiet: bool = False
    ) -> RunningClusterInfo:
        """Return the cluster, as described by the first URL that returns a list of members.

        If ``urls`` is an iterator, the next call continues after that URL. A member that has just
        started has an empty list, and is skipped. With ``quiet``, failures are not logged. Raises
        ClusterUnreachableError.
        """
        reason = "could not retrieve cluster information from the given URLs"
        for url in urls:
            try:
                response = await self.http.request("GET", url, MEMBERS_PATH, timeout=self.timeout)
                cluster = _parse_members_response(response)
            except (OSError, ValueError, TypeError) as error:
                if not quiet:
                    address = url + MEMBERS_PATH
                    lg.warn("failed to get cluster response", address=address, error=error)
                # The next URL may belong to a running member.
                continue
            # A member that is joining at the same time has an empty list until its log arrives.
            if cluster.members:
                return cluster
            reason = "failed to get raft cluster member(s) from the given URLs"
        raise ClusterUnreachableError(reason)

    async def fetch_cluster_version(self, member: ClusterMember) -> str | None:
        """Return the cluster version that ``member`` knows, or None if it does not respond."""
        return await self._query_member(
            member, VERSION_PATH, lambda response: str(parse_json(response.body)["etcdcluster"])
        )

    async def is_downgrading(self, members: Iterable[ClusterMember]) -> bool:
        """Whether the cluster is being downgraded, according to the first member that responds."""

        def parse_bool_response(response: HttpClientResponse) -> bool:
            text = response.body.decode("ascii").strip().lower()
            if response.status != 200 or text not in ("true", "false"):
                raise ValueError(
                    f"expected true or false, but got status {response.status}, {text[:100]!r}"
                )
            return text == "true"

        for member in members:
            enabled = await self._query_member(member, DOWNGRADE_PATH, parse_bool_response)
            # One response is enough, because each member does a linearizable read for it.
            if enabled is not None:
                return enabled
        return False

    async def _query_member(
        self, member: ClusterMember, path: str, parse: Callable[[HttpClientResponse], T]
    ) -> T | None:
        failure = "failed to reach the peer URL"
        return await fetch_from_member(
            self.http, member, path, parse, timeout=self.timeout, failure_message=failure
        )


def _parse_members_response(response: HttpClientResponse) -> RunningClusterInfo:
    records = parse_json(response.body)
    if not isinstance(records, list):
        raise ValueError("expected a list of members")
    # Members send their records in the same JSON format in which they are stored.
    members = [ClusterMember.from_json(json.dumps(record).encode()) for record in records]
    # The member list does not contain the id of the cluster.
    cluster_id = response.headers.get(CLUSTER_ID_HEADER, "")
    if not _HEX_ID_PATTERN.fullmatch(cluster_id):
        raise ValueError(f"failed to parse cluster ID {cluster_id[:100]!r}")
    return RunningClusterInfo(int(cluster_id, 16), sorted(members, key=lambda member: member.id))
