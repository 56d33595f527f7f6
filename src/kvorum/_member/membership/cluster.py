"""The list of the cluster's members, in memory and in the backend.

Every change comes from the raft log, so all members have the same list at the same index.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from kvorum._common import errors
from kvorum._common.gocompat.json import encode_go_json, parse_json
from kvorum._common.types import BucketStore, MemberID
from kvorum._member.membership.cluster_version import MAX_SUPPORTED_VERSION, parse_version
from kvorum._member.membership.member import ClusterMember
from kvorum.version import ETCD_VERSION


class UnsupportedClusterVersionError(ValueError):
    """Raised when the cluster version is too new for this member, which may not support all
    requests."""


def check_version_supported(text: str) -> None:
    """Raise UnsupportedClusterVersionError if this member does not support a cluster version."""
    version = parse_version(text)
    if version is None or version > MAX_SUPPORTED_VERSION:
        raise UnsupportedClusterVersionError(
            f"the cluster version is {text}, but this member (compatible with etcd {ETCD_VERSION})"
            f" supports only versions up to {MAX_SUPPORTED_VERSION}"
        )


def _encode_member_key(member: MemberID) -> bytes:
    """Return a member's key in the buckets, in etcd's format."""
    return b"%x" % member


class RaftCluster:
    """The members by ID, the IDs of removed members, and the cluster version.

    ``version`` is "" until the first leader has set it. ``downgrade_target`` is "" unless a
    downgrade is in progress. ``max_learners`` is the value of ``--max-learners``. Each member uses
    its own value to check changes. If the values differ, the member lists will also differ.

    IDs in ``removed`` are never added again, because a removed member that is still running must
    not rejoin.
    """

    def __init__(
        self, cluster_id: int, local: MemberID, backend: BucketStore, *, max_learners: int = 1
    ) -> None:
        self.id = cluster_id
        self.local = local
        self.max_learners = max_learners
        self.members: dict[MemberID, ClusterMember] = {}
        self.removed: set[MemberID] = set()
        self.version = ""
        self.downgrade_target = ""
        self._backend = backend

    def restore(self) -> None:
        """Replace everything with the content of the backend.

        Raises ValueError if a record is invalid, and UnsupportedClusterVersionError if this member
        is too old for the cluster.
        """
        self.members.clear()
        self.removed.clear()
        for _, record in self._backend.range("members", b"", None):
            member = ClusterMember.from_json(record)
            self.members[member.id] = member
        # The keys are IDs in hex, as in etcd. The values have no meaning.
        for key, _ in self._backend.range("members_removed", b"", None):
            self.removed.add(MemberID(int(key, 16)))
        version = (self._backend.get("cluster", b"clusterVersion") or b"").decode()
        # Check the version before using it, because a member that is too old must not start.
        if version:
            check_version_supported(version)
        self.version = version
        downgrade = self._backend.get("cluster", b"downgrade")
        fields = parse_json(downgrade or b"{}")
        self.downgrade_target = fields["target-version"] if fields.get("enabled") else ""

    def sorted_members(self) -> list[ClusterMember]:
        """Return all members, sorted by ID."""
        return [self.members[key] for key in sorted(self.members)]

    def voters(self) -> list[MemberID]:
        """Return the IDs of all voters, sorted."""
        return sorted(m.id for m in self.members.values() if not m.is_learner)

    def learners(self) -> list[MemberID]:
        """Return the IDs of all learners, sorted."""
        return sorted(m.id for m in self.members.values() if m.is_learner)

    def is_learner(self) -> bool:
        """Whether the local member is a learner. False if it is not in the list yet."""
        member = self.members.get(self.local)
        return member is not None and member.is_learner

    def remote_members(self) -> list[ClusterMember]:
        """Return all members except the local one, sorted by ID."""
        return [member for member in self.sorted_members() if member.id != self.local]

    # The rules for changes. They are checked in the same order as in etcd, so that clients get the
    # same error.

    def check_add(self, member: ClusterMember) -> None:
        """Raise an error unless the member can be added.

        Raises:
            errors.MemberNotFound: a member with this ID was removed. IDs cannot be reused.
            errors.MemberExist, errors.PeerURLExist: the ID or one of the peer URLs is already in
            use.
            errors.TooManyLearners: it is a learner, and there already are ``max_learners``.
        """
        self._check_not_removed(member.id)
        if member.id in self.members:
            raise errors.MemberExist
        self._check_peer_urls_unused(member.peer_urls, self.members.values())
        if member.is_learner and len(self.learners()) >= self.max_learners:
            raise errors.TooManyLearners

    def check_promote(self, member: MemberID) -> None:
        """Raise an error unless the member can be promoted to a voter.

        Raises errors.MemberNotFound if there is no such member, and errors.MemberNotLearner if it
        is already a voter.
        """
        if not self._require_member(member).is_learner:
            raise errors.MemberNotLearner

    def check_remove(self, member: MemberID) -> None:
        """Raise an error unless the member can be removed.

        Raises:
            errors.MemberNotFound: there is no such member.
            errors.MemberNotEnoughStarted: it is the last voter. Without voters, nothing can be
            committed any more. (etcd accepts this entry. Every member then crashes when it applies
            the entry, and again at every start.)
        """
        self._require_member(member)
        if self.voters() == [member]:
            raise errors.MemberNotEnoughStarted

    def check_update(self, member: MemberID, peer_urls: Iterable[str]) -> None:
        """Raise an error unless the member can use these peer URLs.

        Raises errors.MemberNotFound if there is no such member, and errors.PeerURLExist if another
        member has one of the URLs.
        """
        self._require_member(member)
        self._check_peer_urls_unused(
            peer_urls, (m for m in self.members.values() if m.id != member)
        )

    def _require_member(self, member: MemberID) -> ClusterMember:
        """Return the member with this ID.

        Raises errors.MemberNotFound if there is none, or if it was removed.
        """
        self._check_not_removed(member)
        existing = self.members.get(member)
        if existing is None:
            raise errors.MemberNotFound
        return existing

    def _check_not_removed(self, member: MemberID) -> None:
        if member in self.removed:
            raise errors.MemberNotFound

    @staticmethod
    def _check_peer_urls_unused(peer_urls: Iterable[str], members: Iterable[ClusterMember]) -> None:
        """Raise errors.PeerURLExist if one of the members in ``members`` has one of the URLs."""
        if not {url for m in members for url in m.peer_urls}.isdisjoint(peer_urls):
            raise errors.PeerURLExist

    # The changes. The caller must have checked the corresponding rule first.

    def add(self, member: ClusterMember) -> None:
        """Add a member to the list, replacing any record with the same ID."""
        exists = member.id in self.members
        assert exists or member.id not in self.removed, f"{member.id:x} was removed before"
        self.members[member.id] = member
        self._backend.put("members", _encode_member_key(member.id), member.to_json())

    def promote(self, member: MemberID) -> None:
        """Promote a learner to a voter."""
        self.add(self.members[member]._replace(is_learner=False))

    def reconcile_learner_flags(
        self, voters: Container[MemberID], learners: Container[MemberID]
    ) -> list[MemberID]:
        """Correct which members in the list are learners, based on raft's configuration.

        Returns the corrected members. etcd 3.5.1 to 3.5.19 does not store promotions, so a voter is
        still a learner in its list.
        """
        mismatched = [
            m for m in self.sorted_members() if m.id in (voters if m.is_learner else learners)
        ]
        for member in mismatched:
            self.add(member._replace(is_learner=not member.is_learner))
        return [member.id for member in mismatched]

    def set_peer_urls(self, member: MemberID, peer_urls: Iterable[str]) -> None:
        """Replace the peer URLs of a member."""
        self.add(self.members[member]._replace(peer_urls=tuple(peer_urls)))

    def delete_record(self, member: MemberID) -> None:
        """Delete a member from the list, without recording it as removed."""
        self.members.pop(member, None)
        self._backend.delete("members", _encode_member_key(member))

    def remove(self, member: MemberID) -> None:
        """Remove a member from the list, and prevent its ID from being reused."""
        self.delete_record(member)
        self.removed.add(member)
        # This is etcd's value. Only the key matters.
        self._backend.put("members_removed", _encode_member_key(member), b"removed")

    def set_attributes(self, member: MemberID, name: str, client_urls: Iterable[str]) -> None:
        """Store the name and client URLs that a member has published.

        Does nothing if the member was removed in the meantime, or was never in the list. In the
        latter case, etcd crashes.
        """
        existing = self.members.get(member)
        if existing is None:
            return
        self.add(existing._replace(name=name, client_urls=tuple(client_urls)))

    def set_version(self, version: str) -> None:
        """Store the cluster version that the leader has proposed.

        Raises UnsupportedClusterVersionError if this member is too old for that version.
        """
        # Check the version before storing it, because a member that does not support it must stop
        # with a clear error.
        check_version_supported(version)
        self.version = version
        self._backend.put("cluster", b"clusterVersion", version.encode())

    def set_downgrade(self, enabled: bool, target: str) -> None:
        """Start a downgrade to a version such as ``3.6.0``, or end the current one."""
        self.downgrade_target = target if enabled else ""
        # etcd keeps the record after a downgrade was canceled, with "enabled" set to false.
        record = {"target-version": self.downgrade_target, "enabled": enabled}
        self._backend.put("cluster", b"downgrade", encode_go_json(record).encode())
