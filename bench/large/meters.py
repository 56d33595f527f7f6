"""Measure a block of code. The figures are added to ``sample`` even if the block fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from bench.large.bystander import run_bystander
from bench.large.machine import read_device_mib
from bench.large.store import LimitedMember, Store
from bench.process_usage import read_memory_usage
from bench.round_metrics import RoundMetrics

MEMORY_SAMPLE_SECONDS: Final = 0.1


@contextmanager
def measure(store: Store, sample: RoundMetrics) -> Iterator[None]:
    """Measure time, memory and disk traffic."""
    with _track_resources(store, sample, store.leader), _track_seconds(sample):
        yield


@contextmanager
def measure_beside_puts(
    store: Store, sample: RoundMetrics, *, reader: LimitedMember | None = None, linger: float = 0.0
) -> Iterator[None]:
    """Also measure the effect on another client, until ``linger`` seconds after the block. In a
    cluster, ``reader`` is the member whose reads are reported, by default the leader."""
    port, objects = store.leader.port, store.dataset.objects
    with (
        _track_growth(sample, lambda: {"elections": store.get_term()} if store.is_cold else {}),
        _track_resources(store, sample, reader or store.leader),
        run_bystander(port, objects, sample, has_lease=store.is_cold),
    ):
        with _track_seconds(sample):
            yield
        time.sleep(linger)


@contextmanager
def _track_resources(store: Store, sample: RoundMetrics, reader: LimitedMember) -> Iterator[None]:
    with _track_growth(sample, lambda: _read_counters(store, reader)), _track_memory(store, sample):
        yield


def _read_counters(store: Store, reader: LimitedMember) -> RoundMetrics:
    counters = read_device_mib(store.root)
    groups = [member.cgroups for member in store.created]
    if store.settings.memory_mib:
        counters["oom_kills"] = sum(group.count_oom_kills() for group in groups)
    if store.is_cold:
        counters["read_mib"] = sum(group.count_read_mib() for group in groups)
        counters["member_read_mib"] = reader.cgroups.count_read_mib()
    return counters


def _track_seconds(sample: RoundMetrics) -> AbstractContextManager[None]:
    return _track_growth(sample, lambda: {"seconds": time.perf_counter()})


@contextmanager
def _track_growth(sample: RoundMetrics, read: Callable[[], RoundMetrics]) -> Iterator[None]:
    before = read()
    try:
        yield
    finally:
        sample.update({name: value - before[name] for name, value in read().items()})


@contextmanager
def _track_memory(store: Store, sample: RoundMetrics) -> Iterator[None]:
    """Record the highest anonymous memory of any one member or tool, with its child processes."""
    is_done, peak = threading.Event(), 0.0

    def take_reading() -> None:
        nonlocal peak
        for member in store.created:
            for pid in member.list_running_pids():
                peak = max(peak, read_memory_usage(pid).anonymous)

    def take_readings() -> None:
        while not is_done.wait(MEMORY_SAMPLE_SECONDS):
            take_reading()

    thread = threading.Thread(target=take_readings)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        take_reading()
        sample["peak_anonymous_mib"] = peak
