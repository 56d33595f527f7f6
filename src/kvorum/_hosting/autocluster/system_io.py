"""The `NodeIO` of a real machine. Most nodes never need the modules for backups, and a standby does
not need the server, so those are imported at their first use."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from threading import Event
from typing import TYPE_CHECKING, Literal, NoReturn

from kvorum._common.log import get_logger
from kvorum._common.supervision import start_thread_with_restarts
from kvorum._hosting.autocluster import backup_monitor
from kvorum._hosting.autocluster.bootstrap_protocol import NodeStatusMessage, PeerStatuses
from kvorum._hosting.autocluster.fixed_client import FixedEndpointClient
from kvorum._hosting.autocluster.node_addresses import SystemResolver
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.autocluster.node_io import NodeClient, NodeIO
from kvorum._hosting.autocluster.status_exchange import StatusExchanger
from kvorum._hosting.daemon.startup import start_from_args
from kvorum._hosting.local_store.deadline_file import list_ended_leases
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.bootstrap import secure_new_cluster
from kvorum._hosting.provisioning.cluster_settings import choose_initial_settings
from kvorum._hosting.provisioning.member_certificate import load_member_config
from kvorum._wire.net.urls import URL

if TYPE_CHECKING:
    from kvorum._hosting.assembly.member import Member
    from kvorum._hosting.assembly.peer_locator import Locate
    from kvorum._hosting.attachment.ipc import JoinOptions
    from kvorum._hosting.provisioning.archive_restore import RestorePlan, RestoreSource
    from kvorum._member.bootstrap.initial_cluster import InitialCluster
    from kvorum._member.config import ServerConfig

lg = get_logger()


class SystemIO(SystemResolver, NodeIO):
    def __init__(self) -> None:
        self._exchanger: StatusExchanger | None = None
        self._member: Member | None = None

    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def wait(self, event: Event, seconds: float) -> None:
        event.wait(seconds)

    def start_thread(self, name: str, function: Callable[[], object]) -> None:
        start_thread_with_restarts(name, function)

    def exit(self, code: int) -> NoReturn:
        os._exit(code)

    def log(self, level: Literal["info", "warn"], message: str, **fields: object) -> None:
        (lg.info if level == "info" else lg.warn)(message, **fields)

    def make_token(self, size: int) -> str:
        return secrets.token_hex(size)

    def open_directory(self, path: str) -> NodeDirectory:
        return NodeDirectory(path)

    def serve_status(
        self,
        member_dir: NodeDirectory,
        name: str,
        listen_url: URL,
        respond: Callable[[NodeStatusMessage], NodeStatusMessage],
    ) -> None:
        self._exchanger = StatusExchanger(member_dir, name, listen_url, respond)

    def exchange_statuses(self, addresses: Sequence[str], own: NodeStatusMessage) -> PeerStatuses:
        assert self._exchanger is not None
        return self._exchanger.exchange(addresses, own)

    def connect(self, access: AdminConnectionSettings, targets: list[str]) -> NodeClient:
        return FixedEndpointClient(access, targets)

    def secure_new_cluster(
        self,
        member_dir: NodeDirectory,
        access: AdminConnectionSettings,
        settings: Mapping[str, str],
        locate: Locate,
    ) -> None:
        secure_new_cluster(
            member_dir.config_file,
            access,
            # etcd requires the user root. Nobody needs its password, which an operator can change.
            secrets.token_hex(16),
            {**choose_initial_settings(member_dir), **settings},
            list_ended_leases(member_dir.run_dir),  # of a local store
            locate=locate,
        )

    def run_member(
        self,
        member_dir: NodeDirectory,
        locate: Locate,
        on_error: Callable[[str], None],
        on_unsaved_changes: Callable[[str], None],
    ) -> int:
        def create_member(config: ServerConfig) -> Member:
            from kvorum._hosting.assembly.member import Member

            self._member = Member(config, locate=locate)
            return self._member

        return start_from_args(
            ["--config-file", member_dir.config_file],
            lambda report: on_error(report.error),
            on_unsaved_changes,
            create_member,
        )

    def measure_progress(self, member_dir: NodeDirectory) -> tuple[int, int]:
        size = 0
        with suppress(OSError), os.scandir(f"{member_dir.data_dir}/member/snap") as entries:
            # The database's file is sparse.
            size = sum(entry.stat().st_blocks * 512 for entry in entries)
        return size, self._member.applied_index if self._member else 0

    def plan_restore(
        self, member_dir: NodeDirectory, options: JoinOptions, remembered: int
    ) -> RestorePlan | None:
        from kvorum._hosting.provisioning.archive_restore import plan_restore

        source = _make_source(member_dir, options)
        return plan_restore(source, member_dir.path, remembered=remembered)

    def check_archive_unused(self, url: str) -> None:
        from kvorum._hosting.provisioning.archive_restore import check_archive_unused
        from kvorum._operations.backup.advice import Caller

        check_archive_unused(url, Caller.JOIN)

    def hash_password(self, password: str, token: str) -> str:
        from kvorum._hosting.provisioning.successor import hash_password

        return hash_password(password, token)

    def restore(
        self,
        member_dir: NodeDirectory,
        options: JoinOptions,
        plan: RestorePlan,
        cluster: InitialCluster,
        password_hash: str,
    ) -> None:
        from kvorum._hosting.provisioning.archive_restore import restore

        source = _make_source(member_dir, options)
        restore(source, plan, cluster, member_dir.data_dir, password_hash=password_hash)

    def store_first_backup(self, member_dir: NodeDirectory) -> None:
        from kvorum._hosting.provisioning.archive_restore import store_first_backup

        asyncio.run(store_first_backup(load_member_config(member_dir.config_file)))

    def monitor_backups(
        self, access: AdminConnectionSettings, address: str, warn: Callable[[str], None]
    ) -> None:
        with FixedEndpointClient(access, [address]) as client:
            backup_monitor.monitor_backups(client, warn)

    def back_up_writes(self, access: AdminConnectionSettings, address: str) -> str:
        with FixedEndpointClient(access, [address]) as client:
            return backup_monitor.back_up_writes(client)


def _make_source(member_dir: NodeDirectory, options: JoinOptions) -> RestoreSource:
    from kvorum._hosting.provisioning.archive_restore import RestoreSource
    from kvorum._operations.backup.advice import Caller

    signers = [credentials.signing_key for credentials in member_dir.credentials]
    return RestoreSource(
        Caller.JOIN,
        options.restore_from,
        options.backup_to,
        [signer.public_key for signer in signers],
        private_keys=[signer.age_key for signer in signers],
    )
