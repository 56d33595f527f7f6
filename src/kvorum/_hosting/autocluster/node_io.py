"""Everything through which a node reaches the world. `system_io` implements it for a real machine,
and ``sim/lifecycle`` for a simulated one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from threading import Event
from typing import TYPE_CHECKING, Literal, NamedTuple, NoReturn, Protocol

from kvorum._hosting.autocluster.bootstrap_protocol import NodeStatusMessage, PeerStatuses
from kvorum._hosting.autocluster.membership_policy import MembershipChange
from kvorum._hosting.autocluster.node_addresses import Resolver
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._wire.net.urls import URL
from kvorum.client.results import Member

if TYPE_CHECKING:
    from kvorum._hosting.assembly.peer_locator import Locate
    from kvorum._hosting.attachment.ipc import JoinOptions
    from kvorum._hosting.provisioning.archive_restore import RestorePlan
    from kvorum._member.bootstrap.initial_cluster import InitialCluster


class MemberIDs(NamedTuple):
    """The member that has responded, and its leader."""

    member: int
    leader: int


class NodeClient(Protocol):
    """A client that uses only its ``targets``, so that its responses come from them. Its methods
    raise the client's errors."""

    targets: list[str]

    def list_members(self) -> list[Member]:
        """Only a majority can confirm the list."""
        ...

    def get_ids(self) -> MemberIDs: ...
    def update_member(self, member_id: int, peer_url: str) -> None: ...
    def apply_change(self, change: MembershipChange) -> None: ...
    def store_password(self) -> None: ...
    def close(self) -> None: ...

    def prepare_for_new_member(self, member_dir: NodeDirectory) -> str:
        """Return why this machine cannot hold a member; empty if it can."""
        ...


class NodeIO(Resolver, Protocol):
    """Times are in seconds. Any thread may call these methods."""

    # The process and its clock

    def now(self) -> float: ...
    def sleep(self, seconds: float) -> None: ...
    def wait(self, event: Event, seconds: float) -> None: ...
    def start_thread(self, name: str, function: Callable[[], object]) -> None: ...
    def exit(self, code: int) -> NoReturn: ...
    def log(self, level: Literal["info", "warn"], message: str, **fields: object) -> None: ...

    def make_token(self, size: int) -> str:
        """Return this many random bytes, in hexadecimal."""
        ...

    def open_directory(self, path: str) -> NodeDirectory: ...

    # Other nodes and members

    def serve_status(
        self,
        member_dir: NodeDirectory,
        name: str,
        listen_url: URL,
        respond: Callable[[NodeStatusMessage], NodeStatusMessage],
    ) -> None:
        """Respond to other nodes from now on. Raises `SetupError` if a port is not available."""
        ...

    def exchange_statuses(self, addresses: Sequence[str], own: NodeStatusMessage) -> PeerStatuses:
        """Call these nodes concurrently. `serve_status` must come first."""
        ...

    def connect(self, access: AdminConnectionSettings, targets: list[str]) -> NodeClient: ...

    # The member. These raise `SetupError` and OSError.

    def secure_new_cluster(
        self,
        member_dir: NodeDirectory,
        access: AdminConnectionSettings,
        settings: Mapping[str, str],
        locate: Locate,
    ) -> None:
        """See `kvorum._hosting.provisioning.bootstrap.secure_new_cluster`, also for its errors."""
        ...

    def run_member(
        self,
        member_dir: NodeDirectory,
        locate: Locate,
        on_error: Callable[[str], None],
        on_unsaved_changes: Callable[[str], None],
    ) -> int:
        """Return one of the `exit_codes` once the member has stopped."""
        ...

    def measure_progress(self, member_dir: NodeDirectory) -> tuple[int, int]:
        """See `NodeStatusMessage.progress`. This raises nothing."""
        ...

    # The backups. These raise `SetupError` and OSError.

    def plan_restore(
        self, member_dir: NodeDirectory, options: JoinOptions, remembered: int
    ) -> RestorePlan | None:
        """See `kvorum._hosting.provisioning.archive_restore.plan_restore`."""
        ...

    def check_archive_unused(self, url: str) -> None:
        """See `kvorum._hosting.provisioning.archive_restore.check_archive_unused`."""
        ...

    def hash_password(self, password: str, token: str) -> str: ...

    def restore(
        self,
        member_dir: NodeDirectory,
        options: JoinOptions,
        plan: RestorePlan,
        cluster: InitialCluster,
        password_hash: str,
    ) -> None: ...

    def store_first_backup(self, member_dir: NodeDirectory) -> None: ...

    def monitor_backups(
        self, access: AdminConnectionSettings, address: str, warn: Callable[[str], None]
    ) -> None:
        """Report each change in the errors of the member at this address, from now on."""
        ...

    def back_up_writes(self, access: AdminConnectionSettings, address: str) -> str:
        """Have the cluster's latest writes backed up now. Return a message if that fails."""
        ...
