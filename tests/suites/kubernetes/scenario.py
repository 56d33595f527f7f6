"""Kills leaders while the workloads run, and verifies that the run tested what it should."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from random import Random
from typing import Final

from harness.polling import WaitTimeoutError, wait_for
from harness.process_cluster import assert_same_state, wait_for_leader
from tests.suites.kubernetes.checker import (
    check_coverage,
    check_history,
    count_watched_writes,
    find_unused_operations,
)
from tests.suites.kubernetes.control_plane import ControlPlane
from tests.suites.kubernetes.resources import DEPLOYMENTS, PODS_PATH, RESOURCES
from tests.suites.kubernetes.workload import Workload

MIN_LEADER_KILLS: Final = 3
MIN_COMPACTIONS: Final = 3
MIN_WRITES_PER_LEADER: Final = 8
"""For each resource type. Shows that Kubernetes recovered from the previous kill."""
KILL_INTERVAL_SECONDS: Final = 15
MAX_RESTART_DELAY_SECONDS: Final = 3
POLL_INTERVAL_SECONDS: Final = 0.5


def sum_metric(metrics: str, name: str, label: str = "") -> int:
    """Add up the samples of a Prometheus metric whose labels contain ``label``."""
    samples = re.findall(rf"^{name}({{.*}})? (\S+)$", metrics, re.MULTILINE)
    return int(sum(float(value) for labels, value in samples if label in labels))


class Scenario:
    def __init__(self, plane: ControlPlane, seed: int) -> None:
        self.workloads = [Workload(plane.client, resource, seed) for resource in RESOURCES]
        self._plane = plane
        self._rng = Random(seed)
        self._leader_kills = 0
        self._compactions = 0
        self._compact_revision = 0
        self._pods = 0

    def run(self, seconds: float) -> None:
        """Run for ``seconds``, or until there were enough kills, compactions and operations."""
        kills = max(MIN_LEADER_KILLS, int(seconds / KILL_INTERVAL_SECONDS) - 1)
        self._compact_revision = self._fetch_compact_revision()
        with ExitStack() as stack:
            for workload in self.workloads:
                stack.enter_context(workload)
            start = time.monotonic()
            for number in range(1, kills + 1):
                self._wait_for_progress(start + seconds * number / (kills + 1))
                self._kill_and_restart_leader()
            self._wait_for_progress(start + seconds)
            wait_for(self._has_enough_compactions, "compactions", interval=POLL_INTERVAL_SECONDS)
            wait_for(self._has_used_all_operations, "every kind of write, and a paged list")
            for workload in self.workloads:
                workload.finish()

    def find_violations(self) -> Iterator[str]:
        """Check the histories. This also works after an aborted run."""
        for workload in self.workloads:
            for problem in check_history(workload.history):
                yield f"{workload.resource.name}: {problem}"

    def assert_coverage(self) -> None:
        metrics = self._plane.client.get_text("/metrics")
        for workload in self.workloads:
            problems = [*check_coverage(workload.history), *_check_cache_use(workload, metrics)]
            assert not problems, f"{workload.resource.name}: {'; '.join(problems)}"

    def assert_convergence(self) -> None:
        """Check that the controllers finish their work, and that the members then agree."""
        try:
            wait_for(lambda: not self._diff_pods(), "the pods", interval=POLL_INTERVAL_SECONDS)
        except WaitTimeoutError as error:
            raise WaitTimeoutError(f"{error}: {self._diff_pods()}") from None
        self._plane.assert_running()
        self._plane.stop_kubernetes()  # a compaction would change the hashes
        assert_same_state(self._plane.members)

    def count_results(self) -> dict[str, int]:
        histories = [workload.history for workload in self.workloads]
        outcomes = Counter(write.outcome for history in histories for write in history.writes)
        listings = [listing for history in histories for listing in history.listings]
        sessions = [session for history in histories for session in history.sessions]
        events = [event for session in sessions for event in session.events]
        return {
            "leader kills": self._leader_kills,
            "compactions": self._compactions,
            "acknowledged writes": outcomes["acknowledged"],
            "writes with unknown outcome": outcomes["unknown"],
            "writes checked against a watch": sum(map(count_watched_writes, histories)),
            "watch events": sum(event.type != "BOOKMARK" for event in events),
            "relists after 410 Gone": sum(len(history.sessions[1:]) for history in histories),
            "lists": len(listings),
            "list pages": sum(listing.pages for listing in listings),
            "pods at the end": self._pods,
        }

    def _wait_for_progress(self, not_before: float) -> None:
        baseline = {workload: workload.count_acknowledged_writes() for workload in self.workloads}

        def has_progressed() -> bool:
            self._poll_cluster()
            return time.monotonic() >= not_before and all(
                workload.count_acknowledged_writes() >= count + MIN_WRITES_PER_LEADER
                for workload, count in baseline.items()
            )

        wait_for(has_progressed, "writes of every resource type", interval=POLL_INTERVAL_SECONDS)

    def _kill_and_restart_leader(self) -> None:
        leader = wait_for_leader(self._plane.members)
        leader.kill()
        new_leader = wait_for_leader(self._plane.members)
        self._leader_kills += 1
        print(f"Killed the leader {leader.name}, and {new_leader.name} took over.", flush=True)
        time.sleep(self._rng.uniform(0, MAX_RESTART_DELAY_SECONDS))
        leader.start()

    def _fetch_compact_revision(self) -> int:
        metrics = self._plane.members[0].http_get("/metrics")[1].decode()
        return sum_metric(metrics, "etcd_debugging_mvcc_compact_revision")

    def _poll_cluster(self) -> None:
        self._plane.assert_running()
        revision = self._fetch_compact_revision()
        if revision > self._compact_revision:
            self._compact_revision = revision
            self._compactions += 1

    def _has_enough_compactions(self) -> bool:
        self._poll_cluster()
        return self._compactions >= MIN_COMPACTIONS

    def _has_used_all_operations(self) -> bool:
        return not any(any(find_unused_operations(workload.history)) for workload in self.workloads)

    def _diff_pods(self) -> str:
        """Describe how the pods differ from what the Deployments specify. Empty if they match."""
        deployments = self._plane.client.get(DEPLOYMENTS.path)["items"]
        pods = self._plane.client.get(PODS_PATH)["items"]
        self._pods = len(pods)
        desired = {item["metadata"]["name"]: item["spec"]["replicas"] for item in deployments}
        actual = dict(Counter(pod["metadata"]["labels"]["app"] for pod in pods))
        if actual == desired:
            return ""
        terminating = [p["metadata"]["name"] for p in pods if "deletionTimestamp" in p["metadata"]]
        return f"desired {desired}, found {actual}, terminating {terminating}"


def _check_cache_use(workload: Workload, metrics: str) -> Iterator[str]:
    """Confirm with the API server's metrics that uncached lists and watches reached the store."""
    resource = workload.resource
    cache_events = sum_metric(metrics, "apiserver_watch_cache_events_received_total", resource.name)
    if bool(cache_events) != resource.cached:
        yield f"the watch cache unexpectedly received {cache_events} events"
    store_pages = sum_metric(metrics, "apiserver_storage_list_total", resource.name)
    pages = sum(listing.pages for listing in workload.history.listings)
    if not resource.cached and store_pages < pages:
        yield f"only {store_pages} of {pages} list pages came from the store"
