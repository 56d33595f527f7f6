"""This node: its directory, its state, and its connections to the others."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from kvorum._common.reserved_names import ADMIN_USER
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.autocluster import diagnosis, identity, node_addresses
from kvorum._hosting.autocluster.bootstrap_protocol import (
    BACKUP_UNKNOWN,
    BootstrapProposal,
    KnownMember,
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    PersistentNodeState,
    find_successor,
    follow_successor,
    found_from_local_store,
    get_directory_id,
    get_source,
    is_successor,
    list_responses,
)
from kvorum._hosting.autocluster.identity import KnownCluster
from kvorum._hosting.autocluster.member_settings import apply_overrides
from kvorum._hosting.autocluster.membership_policy import find_restart_blockers, to_known_member
from kvorum._hosting.autocluster.node_addresses import MAX_NODES, NodeAddressList, ResolvedAddress
from kvorum._hosting.autocluster.node_io import NodeIO
from kvorum._hosting.daemon.attached_app_processes import AttachedAppProcesses, DataLostError
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.default_settings import build_member_settings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum.client.results import Member

if TYPE_CHECKING:
    from kvorum._common.types import MemberID
    from kvorum._member.bootstrap.initial_cluster import InitialCluster
    from kvorum._member.membership import ClusterMember

FAST_POLL_SECONDS: Final = 0.2
"""The polling interval while something is about to change."""
POLL_SECONDS: Final = 1.0
"""The polling interval at other times."""
_CATCH_UP_SECONDS: Final = 60.0
_STANDBY_TTL_SECONDS: Final = 3.0
"""How long a standby counts as running after its last call. It calls every second."""


class RuntimeState(NamedTuple):
    """What a node knows only while it runs. It is never changed, but replaced, so a decision that
    reads it once sees values that belong together."""

    backup: str
    view: tuple[str, ...] = ()
    is_serving: bool = False
    is_ready: bool = False
    has_space: bool = False
    is_needed: bool = True
    """Whether the cluster is about to change. This is assumed until it has been checked."""
    is_restarting: bool = False
    blocked_since: Mapping[str, float] = {}
    """Since when each of these processes has kept the node from restarting."""
    start_problem: str = ""
    """Why this node's member cannot start."""
    local_cluster: KnownCluster | None = None
    """The cluster according to this node's member, which needs no quorum."""
    statuses: PeerStatuses = {}  # noqa: RUF012 - a default, which is never changed
    """The result of the last `LocalNode.poll_peers`, and this node's own status."""
    standbys: Mapping[str, tuple[float, NodeStatusMessage]] = {}
    """By address: when each standby of this cluster last called, and its status."""
    successor: NodeStatusMessage | None = None
    """A caller that knows of a recovery of this node's cluster."""

    @property
    def has_started(self) -> bool:
        """Whether the member has opened its files."""
        return self.local_cluster is not None

    def locate(self, member: KnownMember) -> KnownMember:
        return identity.locate(member, self.statuses, self.view)


class LocalNode:
    """Locks the directory, and starts to serve this node's status. Raises `SetupError`, OSError.

    Several threads share it. They may read its fields, but only its methods change them.
    """

    def __init__(self, apps: AttachedAppProcesses[JoinOptions], io: NodeIO) -> None:
        self.apps: Final = apps
        self.io: Final = io
        options = apps.options
        self.member_dir = member_dir = io.open_directory(options.data_dir)
        self.runtime = RuntimeState(BACKUP_UNKNOWN if options.has_archive else "")
        self._process = io.make_token(4)
        self._is_callback_needed = threading.Event()
        self._save_lock = threading.RLock()
        self._runtime_lock = threading.RLock()
        """Never held during I/O, because the member's event loop takes it."""
        _parse_address_list(options)
        # Opening a directory would create it, which must not look like an empty archive.
        if options.backup_to and not options.backup_to.startswith("file://"):
            _check_archive(options.backup_to)
        apps.report_activity(f"this instance is opening {member_dir.path}")
        member_dir.lock(apps)
        self.local_id = member_dir.read_local_id()
        """Set while the directory still belongs to ``embed.local``."""
        self.address = node_addresses.parse_address(options.address) if options.address else ""
        if member_dir.recovery.is_running():
            apps.report_activity(f"`kvorumctl recover` is working on {member_dir.path}")
        member_dir.recovery.finish()
        self.state = self._load_or_create_state()
        member_dir.check_own_data(self.state)
        self.known = member_dir.load_cluster() if self.state.cluster else KnownCluster()
        """It is saved because none of the members may be in the list after a deployment."""
        self._adopt_recovered_member()
        has_old_log = not self.state.has_member and member_dir.has_wal()
        self._log_end = member_dir.read_log_end() if has_old_log else ()
        apps.listen(
            self._check_compatible_options,
            is_member_needed=self.is_member_needed,
            back_up_writes=self._back_up_writes,
            announce_restart=self.announce_restart,
        )
        password = member_dir.install_credentials(
            options.secrets, is_bound=bool(self.state.cluster and not self.local_id)
        )
        self._take_address()
        if self.local_id:
            self.save_state(found_from_local_store(self.state, self.local_id))
        self.access = AdminConnectionSettings(
            str(self._urls.advertise_url), ADMIN_USER, password, member_dir.ca_cert_file
        )
        member_dir.save_access(self.access)
        io.serve_status(member_dir, self.state.name, self._urls.listen_url, self.respond)

    @property
    def options(self) -> JoinOptions:
        return self.apps.options

    @property
    def address_list(self) -> NodeAddressList:
        return _parse_address_list(self.options)

    def is_member_needed(self) -> bool:
        """Whether the member must stay although its applications have left."""
        runtime = self.runtime
        return runtime.is_serving and runtime.is_needed

    @contextmanager
    def announce_restart(self) -> Iterator[str]:
        """Keep the other nodes from restarting during the block. Provide what must happen before
        this one may; empty if it may now."""
        if not self.runtime.has_started:
            yield ""
            return
        self._update(is_restarting=True)
        try:
            others = self.poll_peers()
            blockers, now = find_restart_blockers(self.build_status(), others), self.io.now()
            # A member that does not catch up may need a snapshot that this one cannot send.
            since = {one: self.runtime.blocked_since.get(one, now) for one in blockers - {""}}
            self._update(blocked_since=since)
            is_blocked = "" in blockers or any(
                now - at < _CATCH_UP_SECONDS for at in since.values()
            )
            yield "all other members are serving" if is_blocked else ""
        finally:
            self._update(is_restarting=False)

    def _back_up_writes(self) -> str:
        is_member = self.state.stage is NodeLifecycleStage.MEMBER and self.runtime.has_started
        if not (is_member and self.options.backup_to):
            return ""  # the application has used the members of other nodes, if any
        return self.io.back_up_writes(self.access, self.address)

    def _check_compatible_options(self, options: JoinOptions) -> None:
        """Raise `SetupError` unless another application with these options can share this
        member."""
        directory = self.member_dir.path
        if difference := self.apps.options.describe_difference(options):
            raise SetupError(self.apps.describe_conflict(difference))
        address_list = _parse_address_list(options)
        address = options.address and node_addresses.parse_address(options.address)
        if not address and (self.options.address or options.instances != self.options.instances):
            address, _ = identity.choose_address(address_list.look_up(self.io), self.address, "", 0)
        if address and self.address and address != self.address:
            raise SetupError(
                f"another instance is using {directory} for {self.address}: each instance needs its"
                " own data_dir"
            )

    def _load_or_create_state(self) -> PersistentNodeState:
        member_dir, options = self.member_dir, self.options
        state = member_dir.load_state()
        if self.local_id:
            if not member_dir.has_wal():
                raise DataLostError(
                    f"the store's data is missing from {member_dir.data_dir}: put it back"
                )
            return state or PersistentNodeState(self.io.make_token(4))
        was_member = state.stage is NodeLifecycleStage.MEMBER if state else bool(options.cluster)
        has_lost_data = was_member and not (state and member_dir.has_wal())
        if has_lost_data and self.is_only_node():
            raise DataLostError(
                f"the data of the cluster's only member is missing from {member_dir.path}: put it"
                " back, or move that directory away to restore the backups or create an empty"
                " cluster. Then restart the program"
            )
        if state is None:
            if options.cluster:
                member_dir.quarantine_data()
            else:
                member_dir.check_empty()
            state = PersistentNodeState(self.io.make_token(4))
            member_dir.save_state(state)
        return state

    def _adopt_recovered_member(self) -> None:
        """Continue with the cluster that ``kvorumctl recover`` has created here, if it has."""
        if is_successor(token := self.member_dir.recovery.read_token(), self.state.cluster):
            self._remember(KnownCluster(self.known.id))
            self.save_state(PersistentNodeState(self.state.name, NodeLifecycleStage.MEMBER, token))

    def is_only_node(self) -> bool:
        """Whether the list has no other node that could have replaced this node's member."""
        if self.options.members != 1 or len(listed := self._look_up_list()) != 1:
            return False
        return listed[0].address == self.address if self.address else bool(listed[0].local_ips)

    def report_directory_deleted(self) -> None:
        self.apps.report(
            reports.Failed(f"{self.member_dir.path} was deleted while this instance was running")
        )

    def restart(self, reason: str) -> NoReturn:
        """Exit now, which a member's files survive. The application starts a new process."""
        self.apps.report(reports.Restart(reason))
        self.io.exit(0)

    def rejoin(self, reason: str) -> NoReturn:
        """Give up the member. The next process moves its files aside once it sees the cluster
        serve, and joins as a learner."""
        with self._save_lock:
            if self.state.has_member:
                self.enter_stage(NodeLifecycleStage.STANDBY)
            self.restart(reason)

    # This node's address

    def _look_up_list(self) -> list[ResolvedAddress]:
        names = ", ".join(self.options.instances)
        self.apps.report_activity(f"this instance is waiting for the DNS lookup of {names}")
        return self.address_list.look_up(self.io)

    def _take_address(self) -> None:
        listed, started_at = self._look_up_list(), self.io.now()
        while not (address := self.address or self._choose_address(listed, started_at)):
            self.io.sleep(POLL_SECONDS)
            listed = self.address_list.look_up(self.io)
        own, *_ = [e for e in listed if e.address == address] or node_addresses.look_up(
            self.io, [address]
        )
        listen_host = identity.choose_listen_host(own, listed)
        self._urls = node_addresses.make_member_addresses(address, listen_host)
        self.address, state = address, self.state
        if state.address not in ("", address):
            self.apps.report(
                reports.Warn(f"this instance has moved from {state.address} to {address}")
            )
        self.save_state(state._replace(name=f"{address}-{get_directory_id(state.name)}"))
        self.apps.report(reports.Address(address))
        self.apps.report_activity("this instance is looking up and contacting the other instances")

    def _choose_address(self, listed: list[ResolvedAddress], started_at: float) -> str:
        hostname, waited = self.io.get_hostname().lower(), self.io.now() - started_at
        address, reason = identity.choose_address(listed, self.state.address, hostname, waited)
        if listed and not (address or reason):
            # A node that is not in the list cannot create a cluster, but it can use one.
            address = self.io.find_source_address(listed[0])
        if not address:
            names = ", ".join(self.options.instances)
            self.apps.report_waiting(reason or f"cannot resolve or reach {names}")
        return address

    # The state

    def _update(self, **changes: Any) -> None:
        with self._runtime_lock:
            self.runtime = self.runtime._replace(**changes)

    def begin(self, activity: str) -> None:
        """Say what the node is doing until its member has started."""
        self._update(local_cluster=None)
        self.apps.report_activity(activity)

    def set_serving(self, is_serving: bool) -> None:
        self._update(is_serving=is_serving)

    def set_needed(self, is_needed: bool) -> None:
        self._update(is_needed=is_needed)

    def set_has_space(self, has_space: bool) -> None:
        self._update(has_space=has_space)

    def set_start_problem(self, problem: str) -> None:
        self._update(start_problem=problem)

    def set_backup(self, backup: str) -> None:
        self._update(backup=backup)

    def end_local_mode(self) -> None:
        if self.local_id:
            self.member_dir.end_local_mode()
            self.local_id = ""

    def build_status(self) -> NodeStatusMessage:
        state, runtime = self.state, self.runtime
        local = runtime.local_cluster
        known = local if local and local.members else self.known
        peers = [
            one for one in list_responses(runtime.statuses) if one.state.cluster == state.cluster
        ]
        is_running = state.has_member and not runtime.start_problem
        return NodeStatusMessage(
            self.address,
            state,
            runtime.view,
            self.options.members,
            may_found=self.options.create and bool(state.cluster or not self.options.cluster),
            serves=runtime.is_serving,
            leaves=self.apps.is_leaving or self.is_unlisted_standby(),
            backup=runtime.backup,
            cannot_start=bool(runtime.start_problem),
            has_data=state.stage is NodeLifecycleStage.STANDBY and self.member_dir.has_wal(),
            has_space=runtime.has_space,
            known_members=tuple(map(runtime.locate, known.members)),
            cluster_id=known.id,
            log_end=self._log_end,
            process=self._process,
            reached={one.process: one.address for one in peers if one.serves},
            is_ready=runtime.is_ready,
            progress=(0, 0) if runtime.is_serving else self.io.measure_progress(self.member_dir),
            restarts=runtime.is_restarting,
            is_empty=not (is_running or self.member_dir.has_any_data()),
        )

    def is_unlisted_standby(self) -> bool:
        """Such a node never becomes a member. When a cluster shrinks, these nodes are stopped all
        at once, so they must not take over from the members that restart before then."""
        if self.state.stage is not NodeLifecycleStage.STANDBY:
            return False
        return not self.address_list.is_dns and self.address not in self.address_list.resolve(
            self.io
        )

    def save_state(self, state: PersistentNodeState) -> None:
        """Change the state. Others see it only after it is on disk."""
        with self._save_lock:
            if state == self.state:
                return
            if state.cluster and not self.known.id:
                self._remember(self._identify_cluster(state))
            if state.cluster and state.proposal:
                founders = tuple(
                    KnownMember(address, get_directory_id(name))
                    for address, name in state.proposal.initial_members
                )
                earlier = () if state.has_member else self.known.members
                self._remember(KnownCluster(self.known.id, (*dict.fromkeys(earlier + founders),)))
            self.member_dir.save_state(state)
            self.state = state

    def _identify_cluster(self, state: PersistentNodeState) -> KnownCluster:
        """Return what to store before a cluster's token. There may be no later contact, and a node
        that has the token but not the ID can never restore the backups."""
        if self.local_id:
            return self.known._replace(id=next(iter(self.member_dir.read_log_end()), 0))
        if (proposal := self.state.proposal) and proposal.token == state.cluster:
            if not proposal.backup:
                return self.known._replace(id=build_proposed_cluster(proposal).cluster_id)
            # The restored cluster may be lost before it has backups of its own.
            return self.known._replace(id=get_source(proposal.backup))
        own = NodeStatusMessage(self.address, state, known_members=self.known.members)
        return identity.learn_cluster(own, self.runtime.statuses)

    def enter_stage(self, stage: NodeLifecycleStage) -> None:
        self.save_state(self.state._replace(stage=stage, proposal=None))

    def _remember(self, known: KnownCluster) -> None:
        # A full disk must not keep the node from working.
        with self._save_lock, suppress(OSError):
            if known != self.known:
                self.known = known
                self.member_dir.save_cluster(known)

    # The other nodes

    def exchange_with_all(self, addresses: Iterable[str]) -> PeerStatuses:
        """Exchange status messages with these nodes concurrently."""
        own = self.build_status()
        return self.io.exchange_statuses(sorted(set(addresses) - {own.address}), own)

    def poll_peers(self) -> PeerStatuses:
        """Resolve the list again, and exchange status messages with all known nodes."""
        self._update(view=self.address_list.resolve(self.io))
        runtime, proposal = self.runtime, self.state.proposal
        proposed = dict(proposal.nodes) if proposal else {}
        members = {*self.known.members, *(runtime.local_cluster or self.known).members}
        known = {member.address for member in (*members, *map(runtime.locate, members))}
        others = self.exchange_with_all({*runtime.view, *known, *proposed})
        statuses = {**others, self.address: self.build_status()}
        self._update(statuses=statuses)
        for addresses in identity.find_duplicates(list_responses(statuses)).values():
            self.apps.report(reports.Warn(diagnosis.describe_duplicates(addresses)))
            break  # alternating warnings would be logged again and again
        has_members = self.runtime.has_started or self.filter_serving_peers(others)
        if self.state.cluster and not has_members:
            self._remember(identity.learn_cluster(self.build_status(), others))
        if successor := find_successor(self.state.cluster, others):
            self.follow_successor(successor)
        return others

    def respond(self, caller: NodeStatusMessage) -> NodeStatusMessage:
        """Return this node's status to another one."""
        own = self.build_status()
        is_standby = caller.state.stage is NodeLifecycleStage.STANDBY
        if is_standby and caller.state.cluster == own.state.cluster:
            with self._runtime_lock:
                standbys = self._filter_live_standbys()
                if caller.address in standbys or len(standbys) < MAX_NODES:
                    self._update(standbys={**standbys, caller.address: (self.io.now(), caller)})
        if caller.serves and not caller.is_ready and own.serves and own.is_ready:
            self._is_callback_needed.set()
        if is_successor(caller.state.cluster, own.state.cluster):
            self._update(successor=caller)
        return own

    def wait_until_callback_needed(self, timeout: float) -> None:
        """Wait for a caller that only becomes ready once this node has reached it."""
        self.io.wait(self._is_callback_needed, timeout)
        self._is_callback_needed.clear()

    def get_live_standbys(self) -> dict[str, NodeStatusMessage]:
        """Return the status of each standby that has called recently, by address."""
        return {address: status for address, (_, status) in self._filter_live_standbys().items()}

    def _filter_live_standbys(self) -> dict[str, tuple[float, NodeStatusMessage]]:
        since = self.io.now() - _STANDBY_TTL_SECONDS
        return {key: entry for key, entry in self.runtime.standbys.items() if entry[0] > since}

    def locate_peers(
        self, cluster_id: int, members: Sequence[ClusterMember]
    ) -> dict[MemberID, str]:
        """See `kvorum._hosting.assembly.peer_locator.Locate`."""
        listed = {
            one.id: identity.make_known_member(
                one.name, one.peer_urls[0], is_learner=one.is_learner
            )
            for one in members
        }
        self._update(local_cluster=KnownCluster(cluster_id, tuple(listed.values())))
        runtime = self.runtime
        return {
            member_id: node_addresses.peer_url_for(address)
            for member_id, member in listed.items()
            if (address := runtime.locate(member).address) != member.address
        }

    def follow_successor(self, successor: NodeStatusMessage) -> None:
        """Stop the outdated member, or let a standby change to the recovered cluster."""
        with self._save_lock:
            state, token = self.state, successor.state.cluster
            # It may have joined that cluster since it received the status, or be about to.
            if state.stage is NodeLifecycleStage.PREPARED or not is_successor(token, state.cluster):
                return
            self.save_state(follow_successor(state, token, has_wal=self.member_dir.has_wal()))
            if state.has_member:
                self.restart(f"the cluster was recovered, according to {successor.address}")
        self.apps.report(reports.Cluster(self.state.cluster))

    def find_conflict(self, others: PeerStatuses) -> str:
        return diagnosis.find_conflict(self.build_status(), others, self.member_dir)

    def explain_no_majority(self, others: PeerStatuses, restore_problem: str) -> str:
        """Return which members are missing, and the next step."""
        own = self.build_status()
        reason = diagnosis.explain_no_majority(own, others, self.member_dir)
        sentences = [reason or f"cannot resolve {', '.join(self.options.instances)}"]
        if self.state.successor:
            sentences.append(
                "This member has stopped because its cluster was restored or recovered"
            )
        has_member = any(
            one.state.has_member and not one.cannot_start for one in list_responses(others)
        )
        if restore_problem and own.backup and own.may_found and not has_member:
            sentences.append(f"Nothing is restored yet: {restore_problem}")
        return ". ".join(filter(None, (*sentences, self.runtime.start_problem)))

    def check_split_brain_risk(self) -> None:
        """Raise `SetupError` if DNS shows enough empty nodes to create two clusters."""
        max_nodes, count = 2 * self.options.members - 1, len(self.runtime.view)
        if self.address_list.is_dns and self.options.create and count > max_nodes:
            raise SetupError(
                f"{self.options.instances[0]} has {count} addresses, so incomplete DNS"
                f" responses could create two clusters: start at most {max_nodes} instances until"
                " the cluster exists, or list the addresses"
            )

    def filter_serving_peers(self, others: PeerStatuses) -> list[str]:
        """Return the addresses of the nodes whose members serve this node's cluster."""
        return [
            address
            for address, status in others.items()
            if isinstance(status, NodeStatusMessage)
            and status.serves
            and status.state.cluster == self.state.cluster
        ]

    def list_serving_peers(self) -> list[str]:
        """Like `filter_serving_peers`, as of the last exchange."""
        return self.filter_serving_peers(self.runtime.statuses)

    # The cluster and the applications

    def report_ready(self, size: int) -> None:
        """Let the applications continue, in a cluster of this size."""
        desired = self.options.members
        self.apps.report_waiting("")
        if size < desired and not self.runtime.is_ready:
            text = f"members={desired}, but the cluster keeps {size} until enough instances run"
            self.apps.report(reports.Warn(text))
        self._update(is_ready=True)
        self.apps.report(reports.Ready())

    def remember_members(self, members: list[Member], sources: list[str]) -> None:
        """Save a list that a majority has confirmed, through one of these nodes."""
        runtime = self.runtime
        serving = [one for one in list_responses(runtime.statuses) if one.address in sources]
        local = runtime.local_cluster
        ids = [local.id] if local else [one.cluster_id for one in serving]
        cluster_id = next(filter(None, ids), self.known.id)
        self._remember(KnownCluster(cluster_id, tuple(map(to_known_member, members))))

    def publish_endpoints(self, members: list[Member]) -> None:
        """Publish the voters' URLs to the application and ``kvorumctl``, this node's first."""
        voters = [url for member in members if not member.learner for url in member.client_urls]
        own = self.access.endpoints
        voters.sort(key=lambda url: url != own)
        access = self.access
        self.member_dir.update_access(endpoints=own if own in voters else ",".join(voters))
        self.apps.report(reports.Access(voters, access.user, access.password, access.cacert))

    def write_member_config(self, cluster: dict[str, Any]) -> None:
        """Write the member's settings, and the files that they refer to."""
        settings = build_member_settings(self.member_dir, self.state.name, self._urls)
        settings = apply_overrides(settings, self.options.overrides)
        if self.options.backup_to and (encrypt := self.options.encrypt_backups) is not None:
            recipient = self.member_dir.credentials[0].recipient if encrypt else "off"
            settings["backup-recipient"] = recipient
        self.member_dir.save_config(settings | cluster, self.options.backup_to)


def build_proposed_cluster(proposal: BootstrapProposal, name: str = "") -> InitialCluster:
    """Return the cluster as the initial member with this name sees it; by default, the first."""
    from kvorum._member.bootstrap.initial_cluster import build_initial_cluster

    # The IDs are computed from the proposed addresses, even if nodes have moved since.
    members = proposal.initial_members
    urls = ",".join(f"{one}={node_addresses.peer_url_for(address)}" for address, one in members)
    return build_initial_cluster(urls, name or members[0][1], proposal.token)


def _check_archive(url: str) -> None:
    """Raise `SetupError` for an invalid ``backup_to``. A standby would only notice much later."""
    from kvorum._operations.backup.archive import Archive
    from kvorum._operations.backup.errors import BackupError

    try:
        Archive(url)
    except BackupError as error:
        raise SetupError(f"backup_to: {error}") from None


def _parse_address_list(options: JoinOptions) -> NodeAddressList:
    return _make_address_list(tuple(options.instances), options.members, options.address)


_make_address_list: Final = lru_cache(NodeAddressList)  # each status needs it
