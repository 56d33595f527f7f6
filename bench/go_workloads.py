"""Workloads that use etcd's Go client: Kubernetes' requests, and etcd's ``benchmark`` tool.

A round has a fixed number of operations, so both servers end up with the same data. The server's
CPU time is measured from one idle state to the next.

For ``k8s-``, ``kubeload`` uses ``client/v3/kubernetes``, as kube-apiserver does. It keeps 100
writes in flight on 3 connections. Each is a transaction: if ``mod_revision`` matches, put;
otherwise, get. ``--seconds 4`` doubles the number of operations. Do not publish shorter rounds than
the default: Kvorum writes its index every 30,000 changes, and the median would leave out that work.

The values are synthetic. Those of 450 bytes compress by a factor of 1.3, and those of 6 and 10 KB
by 2.6 and 2.8. Real events and leases reach 1.3 to 1.6, and real pods and deployments of 1.5 KB
reach 1.6 to 2.0. For larger objects, the factors follow an estimate. The values do not resemble
each other, so they cannot evaluate dictionaries or deduplication.

The ``tool-`` workloads, except ``tool-txn-put``, are the runs of etcd's performance page on three
members, with fewer requests. As on that page, all puts write the same key.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

from bench.go_programs import start_go_program
from bench.loadgen.request_templates import VALUE
from bench.loadgen.socket_loop import LoadError
from bench.process_usage import wait_until_idle
from bench.round_metrics import CpuMeter, RoundMetrics
from bench.server_process import ServerUnderTest
from bench.workloads import (
    BenchmarkSettings,
    PortSelector,
    Workload,
    run_with_client,
    select_all_ports,
    select_leader_port,
)

RANGE_KEY: Final = "rangekey"
_REPORT_FIELDS: Final = {
    "rate": ("Requests/sec:", 1),
    "p50_ms": ("50% in", 1e3),
    "p99_ms": ("99% in", 1e3),
    "max_ms": ("Slowest:", 1e3),
}
"""Each metric's label in the output of ``benchmark``, and the factor that converts its unit."""


def _scale_total(total: int, settings: BenchmarkSettings) -> int:
    """Scale the number of operations in proportion to ``--seconds``."""
    return max(1, round(total * settings.seconds / BenchmarkSettings().seconds))


@dataclass(frozen=True, slots=True)
class KubernetesWorkload:
    """Runs a command of ``kubeload``."""

    name: str
    title: str
    command: str
    value_bytes: int
    keys: int
    total: int
    member_count: int = 1

    @property
    def _data_flags(self) -> tuple[str, ...]:
        return f"--keys={self.keys}", f"--value-bytes={self.value_bytes}"

    def prepare(self, server: ServerUnderTest) -> None:
        with start_go_program("kubeload", server.ports, "fill", *self._data_flags) as generator:
            generator.read_message()

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        flags = (*self._data_flags, f"--total={_scale_total(self.total, settings)}", "--pause")
        with start_go_program("kubeload", server.ports, self.command, *flags) as generator:
            generator.read_message()
            wait_until_idle(server.pids)
            meter = CpuMeter(server, generator.cpu_seconds)
            meter()
            generator.resume()
            result = generator.read_message()
            meter()
        meter.add_deferred_work()
        return {**result["metrics"], **meter.compute_cpu_metrics(result["operations"])}


@dataclass(frozen=True, slots=True)
class EtcdToolWorkload:
    """Runs etcd's ``benchmark`` tool."""

    name: str
    arguments: str
    total: int
    select_ports: PortSelector = select_all_ports
    member_count: int = 3

    @property
    def title(self) -> str:
        return f"{'three members: ' if self.member_count > 1 else ''}benchmark {self.arguments}"

    def prepare(self, server: ServerUnderTest) -> None:
        run_with_client(server, lambda client: client.put_keys([RANGE_KEY.encode()], VALUE))

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        total = _scale_total(self.total, settings)
        arguments = (*self.arguments.split(), f"--total={total}", "--precise")
        with start_go_program("benchmark", self.select_ports(server), *arguments) as generator:
            meter = CpuMeter(server, generator.cpu_seconds)
            meter()
            while not generator.read_line().startswith(b"Summary:"):
                pass
            output = generator.stdout.read().decode()
            meter()
        meter.add_deferred_work()
        return {**parse_tool_report(output), **meter.compute_cpu_metrics(total)}


def parse_tool_report(output: str) -> RoundMetrics:
    """Parse the output of ``benchmark``. Raises LoadError if any request failed."""
    if errors := output.partition("Error distribution:")[2]:
        raise LoadError(f"requests failed: {' '.join(errors.split())}")
    return {
        name: float(match[1]) * factor
        for name, (label, factor) in _REPORT_FIELDS.items()
        if (match := re.search(rf"{label}\s+(\S+)", output))
    }


def list_go_workloads() -> list[Workload]:
    return [*list_kubernetes_workloads(), *list_etcd_tool_workloads()]


def list_kubernetes_workloads() -> list[KubernetesWorkload]:
    """Return the ``k8s-`` workloads. Kvorum writes its index every 30,000 changes. The totals are
    so large that most rounds include such a write, because the median would otherwise hide it."""
    rows = (
        ("k8s-create", "create 450 B", "create", 450, 0, 30_000),
        ("k8s-update", "update 450 B, 50,000 keys, 3 watchers", "update", 450, 50_000, 30_000),
        ("k8s-create-6k", "create 6 KB", "create", 6000, 0, 21_000),
        ("k8s-update-6k", "update 6 KB, 20,000 keys, 3 watchers", "update", 6000, 20_000, 21_000),
        ("k8s-list", "list 20,000 keys of 6 KB in pages of 500", "list", 6000, 20_000, 4),
        ("k8s-list-large", "list 100,000 keys of 6 KB, beyond the cache", "list", 6000, 100_000, 1),
        ("k8s-list-stream", "list 20,000 keys of 6 KB with RangeStream", "stream", 6000, 20_000, 4),
    )
    workloads = [KubernetesWorkload(*row) for row in rows]
    update = workloads[1]
    title = f"three members: {update.title}"
    return [*workloads, replace(update, name="k8s-update-cluster", title=title, member_count=3)]


def list_etcd_tool_workloads() -> list[EtcdToolWorkload]:
    """Return ``txn-put``, and the runs of https://etcd.io/docs/v3.6/op-guide/performance/."""
    txn = "txn-put --txn-ops=4 --val-size=256 --key-space-size=100000 --conns=10 --clients=100"
    put = "put --key-size=8 --sequential-keys --val-size=256"
    get = f"range {RANGE_KEY} --consistency"
    one, many = "--conns=1 --clients=1", "--conns=100 --clients=1000"
    return [
        EtcdToolWorkload("tool-txn-put", txn, 15_000, member_count=1),
        EtcdToolWorkload("tool-put-1", f"{put} {one}", 1000, select_leader_port),
        EtcdToolWorkload("tool-put-leader", f"{put} {many}", 30_000, select_leader_port),
        EtcdToolWorkload("tool-put-spread", f"{put} {many}", 30_000),
        EtcdToolWorkload("tool-range-l-1", f"{get}=l {one}", 3000),
        EtcdToolWorkload("tool-range-s-1", f"{get}=s {one}", 3000),
        EtcdToolWorkload("tool-range-l", f"{get}=l {many}", 30_000),
        EtcdToolWorkload("tool-range-s", f"{get}=s {many}", 30_000),
    ]
