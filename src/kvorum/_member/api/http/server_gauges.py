"""Metrics for values that the server has anyway. They are read only when Prometheus scrapes them,
and cost nothing otherwise."""

from __future__ import annotations

from os.path import basename

from kvorum._common import buildinfo
from kvorum._common.current_process import count_major_faults
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.metrics.types import Samples
from kvorum._common.progress import measure_file
from kvorum._member.alarm import get_alarm_name
from kvorum._member.api.http.prometheus_exposition import count_open_fds, get_soft_rlimit
from kvorum._member.backend.defrag import get_defrag_copy_path
from kvorum._member.config.disk_and_cert_status import DiskSpace
from kvorum._member.config.feature_gates import FEATURE_GATES
from kvorum._member.server.server import Server
from kvorum.version import ETCD_VERSION


def bind_server_metrics(telemetry: MemberMetricGroups, server: Server) -> None:
    """Connect the metrics to the server's values. Calling this again has no effect."""
    _bind_consensus_metrics(telemetry, server)
    _bind_status_metrics(telemetry, server)
    _bind_store_metrics(telemetry, server)
    _bind_disk_metrics(telemetry, server)


def _bind_consensus_metrics(telemetry: MemberMetricGroups, server: Server) -> None:
    metrics, consensus = telemetry.server, server.consensus
    raft, reads, proposer = consensus.raft, consensus.reads, consensus.proposer
    metrics.has_leader.set_function(lambda: 1 if raft.leader else 0)
    metrics.is_leader.set_function(lambda: 1 if raft.is_leader else 0)
    metrics.committed.set_function(lambda: raft.committed)
    metrics.applied.set_function(lambda: consensus.applier.index)
    metrics.pending.set_function(lambda: len(proposer.pending))
    metrics.failed.set_function(lambda: proposer.failed)
    metrics.slow_reads.set_function(lambda: reads.slow)
    metrics.failed_reads.set_function(lambda: reads.failed)
    telemetry.cluster.is_learner.set_function(lambda: 1 if server.state.cluster.is_learner() else 0)


def _bind_status_metrics(telemetry: MemberMetricGroups, server: Server) -> None:
    metrics, cluster = telemetry.server, server.state.cluster
    metrics.version.set_function(lambda: {(ETCD_VERSION,): 1})
    metrics.go_version.set_function(lambda: {(buildinfo.get_python_version(),): 1})
    metrics.id.set_function(lambda: {(f"{server.id:x}",): 1})
    gates = server.config.feature_gates
    metrics.feature_enabled.set_function(
        lambda: {
            (name, gate.stage): float(gates.is_enabled(name))
            for name, gate in FEATURE_GATES.items()
        }
    )
    # Scrapes run on the event loop, so this counts the faults of its thread.
    metrics.major_faults.set_function(count_major_faults)
    metrics.fds_used.set_function(count_open_fds)
    metrics.fds_limit.set_function(get_soft_rlimit)
    metrics.quota.set_function(lambda: server.state.quota.limit)
    telemetry.cluster.version.set_function(lambda: _sample_cluster_version(server))
    telemetry.cluster.known_peers.set_function(
        lambda: {(f"{server.id:x}", f"{member:x}"): 1 for member in cluster.members}
    )
    seen: Samples = {}
    metrics.alarms.set_function(lambda: _sample_alarms(server, seen))


def _sample_cluster_version(server: Server) -> Samples:
    """Return the cluster's version as major.minor, or nothing until a leader has set it."""
    version = server.state.cluster.version
    return {(version.rpartition(".")[0],): 1} if version else {}


def _sample_alarms(server: Server, seen: Samples) -> Samples:
    """Return 1 for each active alarm, and 0 for each alarm that was active at an earlier scrape. If
    such a line disappeared, the member would seem to be down."""
    for labels in seen:
        seen[labels] = 0
    for alarm in server.state.alarms.get():
        seen[f"{alarm.memberID:x}", get_alarm_name(alarm.alarm)] = 1
    return seen


def _bind_store_metrics(telemetry: MemberMetricGroups, server: Server) -> None:
    metrics, store, backend = telemetry.mvcc, server.state.store, server.state.backend
    # The index also has the record without a key, with which a restore raises the revision.
    metrics.keys.set_function(lambda: len(store.index) - store.index.count(b"", b""))
    metrics.revision.set_function(lambda: store.rev)
    metrics.puts.set_function(lambda: store.operations.puts)
    metrics.put_bytes.set_function(lambda: store.operations.put_bytes)
    metrics.deletes.set_function(lambda: store.operations.deletes)
    metrics.txns.set_function(lambda: store.operations.txns)
    metrics.compact_revision.set_function(lambda: store.compact_rev)
    metrics.db_size.set_function(backend.size)
    metrics.db_in_use.set_function(backend.size_in_use)
    metrics.read_txns.set_function(lambda: backend.database.view_count)
    telemetry.disk.defragging.set_function(lambda: 1 if backend.is_defragmenting else 0)
    telemetry.server.operation_progress.set_function(lambda: _sample_operation_progress(server))


def _sample_operation_progress(server: Server) -> Samples:
    store, backend = server.state.store, server.state.backend
    samples: Samples = {}
    if backend.is_defragmenting:
        # The copy is open, so its size is known without reading from disk.
        copied = measure_file(get_defrag_copy_path(backend.path), backend.size_in_use())
        samples["defragment",] = copied or 0.0
    if store.compactions:
        samples["compact",] = store.compactions[0].measure()
    if store.hashed_views:
        samples["hash",] = store.hashed_views[-1].measure()
    return samples


def _bind_disk_metrics(telemetry: MemberMetricGroups, server: Server) -> None:
    """Values that require reading from disk are read outside the event loop. So each scrape returns
    what the previous one requested."""
    metrics = telemetry.server

    def sample_free_space(space: DiskSpace | None) -> Samples:
        server.disk.start_refresh()
        return {} if space is None else {(): space.free}

    metrics.disk_free.set_function(lambda: sample_free_space(server.disk.data_space))
    metrics.wal_disk_free.set_function(lambda: sample_free_space(server.disk.wal_space))
    # Anyone can read the metrics, so they do not reveal the directories of files.
    metrics.certificate_expiry.set_function(
        lambda: {
            (cert.use, basename(cert.file)): cert.ends / 1000 for cert in server.disk.certificates
        }
    )
