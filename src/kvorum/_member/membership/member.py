"""One member of the cluster, and its JSON in the ``members`` bucket and the raft log."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvorum._common.gocompat.json import encode_go_json, parse_json, parse_string_list
from kvorum._common.types import MemberID


class ClusterMember(NamedTuple):
    """One member.

    ``peer_urls`` come from membership changes. The member itself publishes its ``name`` and
    ``client_urls`` when it is running, so a member without a name has not started yet.
    """

    id: MemberID
    peer_urls: tuple[str, ...]
    name: str = ""
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False

    @classmethod
    def from_json(cls, data: bytes) -> ClusterMember:
        """Return the member that a record describes. Raises ValueError if the record is invalid."""
        fields = parse_json(data)
        if not isinstance(fields, dict) or not isinstance(fields.get("id"), int):
            raise ValueError(f"not a member record: {data[:200]!r}")
        # Go omits empty fields.
        return cls(
            id=MemberID(fields["id"]),
            peer_urls=parse_string_list(fields.get("peerURLs")),
            name=str(fields.get("name", "")),
            client_urls=parse_string_list(fields.get("clientURLs")),
            is_learner=bool(fields.get("isLearner", False)),
        )

    def to_json(self) -> bytes:
        """Encode the member like etcd, with the same field order, and null if there are no peer
        URLs."""
        fields: dict[str, Any] = {"id": self.id, "peerURLs": list(self.peer_urls) or None}
        if self.is_learner:
            fields["isLearner"] = True
        if self.name:
            fields["name"] = self.name
        if self.client_urls:
            fields["clientURLs"] = list(self.client_urls)
        return encode_go_json(fields).encode()
