"""Updates the server's counters and histograms, once per applied batch."""

from __future__ import annotations

from datetime import timedelta

from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import Histogram, MemberMetricGroups, MemoryBudgetMetrics
from kvorum._member.server.consensus.applied_feed import REJECTED_PREFIX, AppliedBatch
from kvorum._member.server.observability.slow_steps import MIN_STEP_SECONDS, SlowStepTracker
from kvorum._member.server.responses.latency_metrics import get_operation_metric_label
from kvorum._member.snap.snapshotter import SaveDurations
from kvorum._wire.http2.server.memory_budget import MemoryBudget

lg = get_logger(__name__)


class ApplyMetricsRecorder:
    """Counts requests and their durations. ``slow_threshold`` is ``--warning-apply-duration``, in
    seconds. Batches that take long are recorded in ``steps``, for the log lines about slow
    requests."""

    def __init__(
        self, telemetry: MemberMetricGroups, slow_threshold: float, steps: SlowStepTracker
    ) -> None:
        self._steps = steps
        self._apply_seconds = telemetry.server.apply_seconds
        self._slow_applies = telemetry.server.slow_applies
        self._slow_threshold = slow_threshold
        self._durations: dict[str, Histogram] = {
            "commit": telemetry.disk.commit,
            "defrag": telemetry.disk.defrag,
            "hash": telemetry.mvcc.hash_seconds,
            "hash_rev": telemetry.mvcc.hash_rev_seconds,
            "snapshot": telemetry.disk.snapshot,
        }
        # Filled by `_create_histogram`, because etcd's /metrics does not include histograms without
        # a value either.
        self._apply_histograms: dict[str, Histogram] = {}
        self._snap = telemetry.snap
        self._leader_changes = telemetry.server.leader_changes

    def record_backend_latency(self, operation: str, seconds: float) -> None:
        """Record that the backend took ``seconds`` for ``operation``: ``commit``, ``defrag``,
        ``hash``, ``hash_rev`` or ``snapshot``."""
        self._durations[operation].observe(seconds)

    def record_snapshot_save(self, times: SaveDurations) -> None:
        self._snap.marshal.observe(times.encode)
        self._snap.fsync.observe(times.sync)
        self._snap.save.observe(times.total)

    def record_leader_change(self) -> None:
        self._leader_changes.value += 1

    def on_applied(self, batch: AppliedBatch) -> None:
        """Count each request in the batch, with an equal share of the batch's duration. Timing each
        request would cost too much."""
        counts, seconds = batch.counts, batch.seconds
        if seconds >= MIN_STEP_SECONDS:
            # Other requests waited in the meantime, and their log lines can now say why.
            self._steps.record_step("applying requests", seconds)
        total = sum(counts.values())
        for outcome, count in counts.items():
            histogram = self._apply_histograms.get(outcome) or self._create_histogram(outcome)
            histogram.observe(seconds / total, count)
        # etcd warns about each slow request. Here, the average of the batch decides.
        if total and seconds / total > self._slow_threshold:
            self._slow_applies.value += total
            took = timedelta(seconds=seconds)
            lg.warn("apply request took too long", took=took, requests=counts)

    def reload_state(self) -> None:
        """Do nothing: entries that were skipped because their results came with a snapshot are not
        counted."""

    def _create_histogram(self, outcome: str) -> Histogram:
        """Return the histogram for a kind of request, by its name in `AppliedBatch.counts`.
        Histograms are cached, because the name has to be parsed."""
        kind = outcome.removeprefix(REJECTED_PREFIX)
        success = "true" if kind == outcome else "false"
        histogram = self._apply_seconds.with_labels("v3", get_operation_metric_label(kind), success)
        self._apply_histograms[outcome] = histogram
        return histogram


def bind_memory_budget_metrics(metrics: MemoryBudgetMetrics, budget: MemoryBudget) -> None:
    """Connect the metrics to the budget's counters."""
    metrics.limit.set_function(lambda: budget.limit)
    metrics.refused.set_function(lambda: budget.refused)
    metrics.evicted.set_function(lambda: budget.evicted)
    metrics.used.set_function(
        lambda: {
            ("requests",): budget.requests,
            ("retained",): budget.retained,
            ("buffered",): budget.buffered,
        }
    )
