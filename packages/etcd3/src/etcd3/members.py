"""The members of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from etcd3.client import Alarm, MultiEndpointEtcd3Client


@dataclass(eq=False)
class Member:
    """A cluster member at the time the member list was fetched. The name is empty if the member has
    not started yet."""

    id: int
    name: str
    peer_urls: list[str]
    client_urls: list[str]
    etcd_client: MultiEndpointEtcd3Client = field(repr=False)

    def remove(self) -> None:
        """Remove this member from the cluster."""
        self.etcd_client.remove_member(self.id)

    def update(self, peer_urls: Iterable[str]) -> None:
        """Change this member's peer URLs, which the other members use to connect to it."""
        self.etcd_client.update_member(self.id, peer_urls)

    @property
    def active_alarms(self) -> Iterator[Alarm]:
        """The active alarms for the whole cluster. The request includes this member's ID, but etcd
        ignores it."""
        return self.etcd_client.list_alarms(member_id=self.id)
