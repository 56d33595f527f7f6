"""Updates the server's counters and histograms, once per applied batch."""

from __future__ import annotations

from datetime import timedelta

from kvorum.common.h2.server.budget import MemoryBudget
from kvorum.common.log import get_logger
from kvorum.common.telemetry import Histogram, MemoryMetrics, Telemetry
from kvorum.member.server.consensus.applied import REFUSED, Applied
from kvorum.member.server.kv.times import operation_name
from kvorum.member.server.upkeep.steps import LEAST, SlowSteps
from kvorum.member.snap.snapshotter import SaveTimes

lg = get_logger(__name__)


class BatchMetrics:
    """Counts requests and their durations. ``slow_after`` is ``--warning-apply-duration``, in
    seconds. Batches that take long are recorded in ``steps``, for the log lines about slow
    requests."""

    def __init__(self, telemetry: Telemetry, slow_after: float, steps: SlowSteps) -> None:
        self._steps = steps
        self._apply_seconds = telemetry.server.apply_seconds
        self._slow = telemetry.server.slow_applies
        self._slow_after = slow_after
        self._durations: dict[str, Histogram] = {
            "commit": telemetry.disk.commit,
            "defrag": telemetry.disk.defrag,
            "hash": telemetry.mvcc.hash_seconds,
            "hash_rev": telemetry.mvcc.hash_rev_seconds,
            "snapshot": telemetry.disk.snapshot,
        }
        # Filled by `_histogram`, because etcd's /metrics does not include histograms without a
        # value either.
        self._applied: dict[str, Histogram] = {}
        self._snap = telemetry.snap
        self._leader_changes = telemetry.server.leader_changes

    def observed(self, what: str, seconds: float) -> None:
        """Record that the backend took ``seconds`` for ``what``: ``commit``, ``defrag``, ``hash``,
        ``hash_rev`` or ``snapshot``."""
        self._durations[what].observe(seconds)

    def snapshot_saved(self, times: SaveTimes) -> None:
        self._snap.marshal.observe(times.encode)
        self._snap.fsync.observe(times.sync)
        self._snap.save.observe(times.total)

    def leader_changed(self) -> None:
        self._leader_changes.value += 1

    def applied(self, batch: Applied) -> None:
        """Count each request in the batch, with an equal share of the batch's duration. Timing each
        request would cost too much."""
        counts, seconds = batch.counts, batch.seconds
        if seconds >= LEAST:
            # Other requests waited in the meantime, and their log lines can now say why.
            self._steps.took("applying requests", seconds)
        total = sum(counts.values())
        for outcome, count in counts.items():
            histogram = self._applied.get(outcome) or self._histogram(outcome)
            histogram.observe(seconds / total, count)
        # etcd warns about each slow request. Here, the average of the batch decides.
        if total and seconds / total > self._slow_after:
            self._slow.value += total
            took = timedelta(seconds=seconds)
            lg.warn("apply request took too long", took=took, requests=counts)

    def restore(self) -> None:
        """Do nothing: entries that were skipped because their results came with a snapshot are not
        counted."""

    def _histogram(self, outcome: str) -> Histogram:
        """Return the histogram for a kind of request, by its name in `Applied.counts`. Histograms
        are cached, because the name has to be parsed."""
        kind = outcome.removeprefix(REFUSED)
        success = "true" if kind == outcome else "false"
        found = self._apply_seconds.with_labels("v3", operation_name(kind), success)
        self._applied[outcome] = found
        return found


def follow_budget(metrics: MemoryMetrics, budget: MemoryBudget) -> None:
    """Connect the metrics to the budget's counters."""
    metrics.limit.follow(lambda: budget.limit)
    metrics.refused.follow(lambda: budget.refused)
    metrics.evicted.follow(lambda: budget.evicted)
    metrics.used.follow(
        lambda: {
            ("requests",): budget.requests,
            ("retained",): budget.retained,
            ("buffered",): budget.buffered,
        }
    )
