"""Opens the log's writer, loads the replicated state, and closes the files again."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from kvorum._member.alarm import AlarmStore
from kvorum._member.auth import AuthStore
from kvorum._member.backend.disk_thread import DiskThread
from kvorum._member.config import ServerConfig
from kvorum._member.lease.lessor import Lessor, LessorLimits
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import WatchHub, WatchLimits
from kvorum._member.server.authn.admin_user import AdminUser
from kvorum._member.server.authn.password_hashing import hash_password
from kvorum._member.server.authn.token_provider import ReloadingTokenProvider
from kvorum._member.server.bootstrap_result import BootState
from kvorum._member.server.components import (
    StateComponents,
)
from kvorum._member.server.disk.aio_fsync import AioFileSyncer
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.repair.compare.digest import TableDigest
from kvorum._member.server.repair.peer_client import PeerClient
from kvorum._member.server.repair.record_repair import RecordRepairer
from kvorum._member.server.repair.startup.file_checks import (
    check_index_if_store_is_small,
    remove_unclean_shutdown_marker,
    wrap_corruption_errors,
)
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._member.server.wiring.dependencies import ServerDependencies
from kvorum._wire.http2.server.budget_shares import BudgetShares


def open_wal_writer(deps: ServerDependencies) -> WALWriter:
    """Create the writer of the write-ahead log."""
    return WALWriter(
        deps.boot_state.wal,
        DiskThread("kvorum-wal", deps.loop),
        # The kernel syncs files while the event loop runs. Without fsync, there is nothing to sync.
        aio=None if deps.config.unsafe_no_fsync else AioFileSyncer.open_if_supported(deps.loop),
        loop=deps.loop,
    )


def make_file_cleanup_stack(boot_state: BootState, writer: WALWriter) -> ExitStack:
    """Return a stack that closes the log's writer, the log and the database. Each of them is closed
    even if closing another one fails."""
    stack = ExitStack()
    # A stack closes in reverse order. First the writer finishes its writes, then the log is closed.
    # The database is closed last, because its lock keeps other processes out of the whole
    # directory.
    stack.callback(boot_state.backend.close)
    stack.callback(remove_unclean_shutdown_marker, boot_state.backend.path)
    stack.callback(boot_state.wal.close)
    stack.callback(writer.close)
    return stack


@contextmanager
def close_files_on_error(boot_state: BootState, writer: WALWriter) -> Iterator[None]:
    """Close all files if the ``with`` block raises an exception, so that a failed start leaves
    nothing open."""
    with make_file_cleanup_stack(boot_state, writer) as stack:
        yield
        stack.pop_all()


def make_member_state(
    deps: ServerDependencies, wake_watches: Callable[[], None]
) -> StateComponents:
    """Read the replicated state from the backend into memory. Raises `UnusableDatabaseError`."""
    config, backend, cluster = deps.config, deps.boot_state.backend, deps.boot_state.cluster
    lessor = Lessor(
        lambda key, value: backend.put("lease", key, value),
        lambda key: backend.delete("lease", key),
        limits=LessorLimits(min_ttl=_compute_min_lease_ttl(config)),
        checkpoints=config.feature_gates.get_explicit_value("LeaseCheckpoint") is not False,
        persist=lambda: should_persist_lease_checkpoints(config, cluster),
        metrics=deps.telemetry.lease,
    )
    store, alarms = Store(backend), AlarmStore(backend)
    with wrap_corruption_errors(backend):
        digest = TableDigest(backend)
        lessor.restore(value for _, value in backend.range("lease", b"", None))
        store.restore()
        check_index_if_store_is_small(store)
        auth = AuthStore(backend, lambda password: hash_password(password, config.bcrypt_cost))
        auth.restore()
        alarms.restore()
    # The gauge reads the value when it is scraped, so changes to users do not have to update it.
    deps.telemetry.auth.revision.set_function(lambda: auth.revision)
    # Requests, watches and large responses share this object, so the term in their headers changes
    # at the same time.
    header = ResponseHeaderEncoder(cluster.id, cluster.local)
    limits = WatchLimits(
        fragment_bytes=config.max_message_bytes,
        revision_bytes=BudgetShares(config.memory_budget).watch_revision,
        progress_interval=config.watch_progress_notify_interval,
    )
    repairer = RecordRepairer(
        store, cluster, PeerClient(deps.http, cluster.id), deps.events.on_record_repaired
    )
    return StateComponents(
        backend=backend,
        cluster=cluster,
        lessor=lessor,
        store=store,
        auth=auth,
        admin=AdminUser(config.admin_password_file),
        token_config=ReloadingTokenProvider(config, deps.loop.time),
        permissions=PermissionChecker(auth, store, lessor.has_lease),
        alarms=alarms,
        quota=BackendQuota(backend, config.quota_backend_bytes),
        header=header,
        # The hub sends history to watchers that start at an old revision, and reads it from the
        # store.
        hub=WatchHub(
            store,
            header.encode,
            limits=limits,
            metrics=deps.telemetry.mvcc,
            wake=wake_watches,
            now=deps.loop.time(),
        ),
        chunked_reads=ChunkedReadScheduler(
            store, header, deps.scheduler, repairer.call_when_repaired
        ),
        record_repairer=repairer,
        digest=digest,
    )


def should_persist_lease_checkpoints(config: ServerConfig, cluster: RaftCluster) -> bool:
    """Whether lease checkpoints are stored in the backend. Members before 3.6 do not store them,
    and the databases of all members must be equal, so this depends on the cluster version."""
    version = tuple(int(part) for part in (cluster.version or "0").split("."))
    return config.feature_gates.is_enabled("LeaseCheckpointPersist") or version >= (3, 6)


def _compute_min_lease_ttl(config: ServerConfig) -> int:
    """Return the shortest TTL that a lease can have, in seconds. It is one and a half election
    timeouts, as in etcd, so that a lease survives a change of leader."""
    # Like etcd, round down to whole ticks first, and then up to whole seconds.
    return math.ceil(3 * config.election_ticks // 2 * config.heartbeat_interval / 1000)
