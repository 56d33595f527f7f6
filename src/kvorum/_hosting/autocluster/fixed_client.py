"""The `NodeClient` of a real machine."""

from __future__ import annotations

from typing import Final

from kvorum._hosting.autocluster.membership_policy import MembershipChange
from kvorum._hosting.autocluster.node_addresses import peer_url_for
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.autocluster.node_io import MemberIDs
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.cluster_settings import prepare_for_new_member
from kvorum._hosting.provisioning.member_replacement import send_step
from kvorum.client import Client
from kvorum.client.internal import get_view
from kvorum.client.results import Member

_REQUEST_TIMEOUT_SECONDS: Final = 2.0


class FixedEndpointClient(Client[bytes]):
    def __init__(self, access: AdminConnectionSettings, targets: list[str]) -> None:
        self.targets, self._access = targets, access
        user, password, cacert = access.user, access.password, access.cacert
        super().__init__(
            targets, user=user, password=password, cacert=cacert, timeout=_REQUEST_TIMEOUT_SECONDS
        )
        session = get_view(self).session
        session.settings = session.settings._replace(discover_endpoints=False)

    def list_members(self) -> list[Member]:
        return self.cluster.members()

    def get_ids(self) -> MemberIDs:
        status = self.cluster.status()[0]
        return MemberIDs(status.member, status.leader)

    def update_member(self, member_id: int, peer_url: str) -> None:
        self.cluster.update_member(member_id, peer_url)

    def apply_change(self, change: MembershipChange) -> None:
        if change.action == "transfer leadership to":
            self.cluster.move_leader(change.id)
        else:
            is_new = change.action == "add"
            send_step(self, change.action, peer_url_for(change.address) if is_new else change.id)

    def store_password(self) -> None:
        self.auth.change_password(self._access.user, self._access.password)

    def prepare_for_new_member(self, member_dir: NodeDirectory) -> str:
        return prepare_for_new_member(member_dir, self)
