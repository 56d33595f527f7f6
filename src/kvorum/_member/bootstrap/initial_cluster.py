"""The member list for a first start (``--initial-cluster``), and its checks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvorum._common.types import MemberID
from kvorum._member.bootstrap.url_match import UrlListComparator
from kvorum._member.membership import ClusterMember, compute_cluster_id, compute_member_id
from kvorum._member.server.errors import BadInitialClusterError
from kvorum._wire.net.urls import (
    URL,
    format_initial_cluster,
    join_urls,
    parse_initial_cluster,
    urls_to_strings,
)

URLsByName = dict[str, tuple[URL, ...]]


@dataclass(frozen=True, slots=True)
class InitialCluster:
    """The peer URLs of all members, by name. ``name`` is that of this member. In a new cluster, all
    ids are computed from the URLs and the token, so the members agree on them without
    communicating."""

    name: str
    members: URLsByName
    token: str

    @property
    def local_id(self) -> MemberID:
        return self._compute_member_id(self.members[self.name])

    @property
    def cluster_id(self) -> int:
        return compute_cluster_id(map(self._compute_member_id, self.members.values()))

    def initial_members(self) -> list[ClusterMember]:
        """Return all members of a new cluster, sorted by id. Each member writes this list to its
        log."""
        members = [
            ClusterMember(self._compute_member_id(urls), tuple(urls_to_strings(urls)), name)
            for name, urls in self.members.items()
        ]
        return sorted(members, key=lambda member: member.id)

    def remote_peer_urls(self) -> list[str]:
        """Return the peer URLs of all other members, sorted."""
        return sorted(
            str(url) for name, urls in self.members.items() if name != self.name for url in urls
        )

    def _compute_member_id(self, urls: tuple[URL, ...]) -> MemberID:
        # The token is part of the hash. So if two clusters were once started with the same URLs,
        # they have different ids, and their members reject each other.
        return compute_member_id(urls_to_strings(urls), self.token)

    def __str__(self) -> str:
        return format_initial_cluster(self.members)


def build_initial_cluster(text: str, name: str, token: str) -> InitialCluster:
    """Parse a list in the format ``name=url,name=url``. Raise BadInitialClusterError for any other
    text."""
    try:
        return InitialCluster(name, parse_initial_cluster(text), token)
    except ValueError as error:
        # etcd starts the errors for this flag with these words.
        raise BadInitialClusterError(f"error setting up initial cluster: {error}") from None


def validate_initial_cluster(initial: InitialCluster) -> None:
    """Raise BadInitialClusterError if this member is not on the list, or if two members have the
    same URL."""
    if initial.name not in initial.members:
        raise BadInitialClusterError(
            f'couldn\'t find local name "{initial.name}" in the initial cluster configuration'
        )
    if has_duplicate_url(initial.members):
        raise BadInitialClusterError(f"initial cluster {initial} has duplicate url")


def has_duplicate_url(members: URLsByName) -> bool:
    # Messages to such a URL would reach only one of the two members.
    all_urls = [url for urls in members.values() for url in urls]
    return len(set(all_urls)) != len(all_urls)


async def check_advertised_peer_urls(
    advertised: tuple[URL, ...], initial: InitialCluster, matcher: UrlListComparator
) -> None:
    """Check that ``--initial-advertise-peer-urls`` has the same URLs as this member's entry in
    ``--initial-cluster``, which the other members use. Raises BadInitialClusterError."""
    listed = initial.members[initial.name]
    mismatch = await matcher.describe_mismatch(urls_to_strings(advertised), urls_to_strings(listed))
    if not mismatch:
        return
    # The three errors are etcd's. They tell the operator in which of the two flags a URL is
    # missing. If the URLs are equal as text, the error says that a name resolves to a different
    # address.
    missing = _subtract_urls(listed, advertised)
    if missing:
        entries = ",".join(f"{initial.name}={url}" for url in missing)
        raise BadInitialClusterError(
            f"--initial-cluster has {entries} but missing from"
            f" --initial-advertise-peer-urls={join_urls(advertised)} ({mismatch})"
        )
    advertised_entry = format_initial_cluster({initial.name: advertised})
    extra = _subtract_urls(advertised, listed)
    if extra:
        raise BadInitialClusterError(
            f"--initial-advertise-peer-urls has {','.join(extra)} but missing from"
            f" --initial-cluster={advertised_entry}"
        )
    raise BadInitialClusterError(
        f"failed to resolve {join_urls(advertised)} to match --initial-cluster={advertised_entry}"
        f" ({mismatch})"
    )


def _subtract_urls(urls: Iterable[URL], excluded: tuple[URL, ...]) -> list[str]:
    return [str(url) for url in urls if url not in excluded]
