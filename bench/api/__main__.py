"""Runs the features in alternating rounds, and prints the medians."""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatch
from importlib.util import find_spec
from pathlib import Path
from statistics import geometric_mean, median
from time import perf_counter
from typing import Any, Final, NamedTuple

from bench.api.features import GROUPS, Feature
from bench.local_store import REDIS, run_server
from bench.process_usage import read_cpu_usage, wait_until_idle
from bench.run_series import append_run, collect_context
from harness.etcd37_build import ensure_etcd37
from harness.member_process import MemberFactory

ROOT: Final = Path(__file__).resolve().parents[2]
_GROUPS_WITH_MEAN: Final = ("headline", "paced")
_PACED_ROUND_FACTOR: Final = 2
"""A paced round is this much longer, because it mostly waits."""


class Cost(NamedTuple):
    """Microseconds per call. The CPU time is that of the applications and the server."""

    wall: float
    cpu: float


class Store:
    """Applications that use the same store. ``server`` is 0 if the first one starts it."""

    def __init__(self, command: list[str], server: int, stack: ExitStack) -> None:
        self._command, self._stack = command, stack
        self._servers = [server] if server else []
        self._apps: list[Any] = []

    def measure(self, feature: Feature, seconds: float) -> Cost:
        while len(self._apps) < feature.processes:
            pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            app = subprocess.Popen(self._command, cwd=ROOT, bufsize=1, **pipes)
            self._apps.append(self._stack.enter_context(app))
        apps = self._apps[: feature.processes]
        pids = [*self._servers, *(app.pid for app in self._apps)]
        _ask(apps, json.dumps(feature))
        wait_until_idle(pids)
        cpu_before, started_at = _sum_cpu_seconds(pids), perf_counter()
        counts, medians = zip(*map(json.loads, _ask(apps, str(seconds))), strict=True)
        calls = sum(counts)
        wall = median(medians) if feature.pause else (perf_counter() - started_at) / calls
        wait_until_idle(pids)
        return Cost(wall * 1e6, (_sum_cpu_seconds(pids) - cpu_before) / calls * 1e6)


def _ask(apps: list[Any], line: str) -> list[str]:
    for app in apps:
        print(line, file=app.stdin)
    responses = [app.stdout.readline() for app in apps]
    if not all(responses):
        raise SystemExit("an application has failed")
    return responses


def _sum_cpu_seconds(pids: list[int]) -> float:
    return sum(sum(read_cpu_usage(pid)) for pid in pids)


@contextmanager
def _open_store(kind: str, python: str, directory: Path) -> Iterator[Store]:
    (directory / "data").mkdir(parents=True)
    with ExitStack() as stack:
        server, location = 0, str(directory / "data")
        if kind == "redis":
            server = stack.enter_context(run_server(REDIS, directory, ""))
            location = str(directory / "redis.sock")
        elif kind == "etcd":
            binary, problem = ensure_etcd37()
            members = MemberFactory(directory)
            stack.callback(members.close)
            member = members(binary or sys.exit(problem)).start()
            server, location = member.process.pid, member.endpoint
        yield Store([python, "-m", "bench.api.worker", kind, location], server, stack)


def _compare(stores: list[Store], feature: Feature, options: argparse.Namespace) -> list[Cost]:
    """Return the medians of each store."""
    seconds = options.seconds * (_PACED_ROUND_FACTOR if feature.pause else 1)
    feature = feature.scale(options.scale)._replace(pause=options.pause or feature.pause)
    costs: dict[Store, list[Cost]] = {store: [] for store in stores}
    for number in range(options.rounds):
        for store in stores[:: -1 if number % 2 else 1]:
            costs[store].append(store.measure(feature, seconds))
    return [Cost(*map(median, zip(*costs[store], strict=True))) for store in stores]


def _measure_group(
    stores: list[Store], group: str, options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Print each row as soon as it is known."""
    rows: list[dict[str, Any]] = []
    for feature in GROUPS[group]:
        if not any(fnmatch(feature.name, pattern) for pattern in options.only):
            continue
        own, peer = _compare(stores, feature, options)
        ratios = f"{own.wall / peer.wall:8.2f}{own.cpu / peer.cpu:11.2f}"
        print(f"{feature.name:28}{own.wall:10.0f}{peer.wall:10.0f}{ratios}", flush=True)
        rows.append({"name": feature.name, "group": group} | _describe_costs(own, peer))
    if rows and group in _GROUPS_WITH_MEAN:
        mean = geometric_mean(row["ratio"] for row in rows)
        print(f"geometric mean of {len(rows)} {group} features: {mean:.2f}\n")
    return rows


def _describe_costs(own: Cost, peer: Cost) -> dict[str, float]:
    return {
        "kvorum_us": own.wall,
        "peer_us": peer.wall,
        "ratio": own.wall / peer.wall,
        "kvorum_cpu_us": own.cpu,
        "peer_cpu_us": peer.cpu,
    }


def _collect_context(options: argparse.Namespace) -> dict[str, Any]:
    names = "rounds", "seconds", "pause", "scale", "etcd"
    settings = {name: getattr(options, name) for name in names}
    return collect_context(ROOT / "build", settings | {"baseline": bool(options.baseline)})


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.api", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", default=["*"], metavar="PATTERN", help="features, such as 'async *'")
    add("--groups", nargs="+", choices=GROUPS, default=list(GROUPS), help="which features (all)")
    add("--rounds", type=int, default=5)
    add("--seconds", type=float, default=0.25, help="for each round (0.25), twice if paced")
    add("--pause", type=float, default=0.0, help="seconds before each call, which are not counted")
    add("--scale", type=float, default=1.0, help="factor for the sizes of values and ranges")
    add("--baseline", metavar="PYTHON", help="compare with the Kvorum of this Python, not Redis")
    add("--etcd", action="store_true", help="use Kvorum's client with etcd, not embed.local")
    add("--append", type=Path, metavar="FILE", help="add this run to a result file")
    return parser.parse_args()


def main() -> None:
    options = _parse_options()
    if not (options.baseline or (shutil.which("redis-server") and find_spec("hiredis"))):
        raise SystemExit("this benchmark needs redis-server and hiredis")
    kind = "etcd" if options.etcd else "local"
    sides = [(kind, sys.executable), (kind, options.baseline)]
    if not options.baseline:
        sides[1] = "redis", sys.executable
    print(f"{'us per call':28}{'Kvorum':>10}{'peer':>10}{'ratio':>8}{'CPU ratio':>11}")
    (ROOT / "build").mkdir(exist_ok=True)
    context = _collect_context(options)
    with tempfile.TemporaryDirectory(dir=ROOT / "build") as root, ExitStack() as stack:
        stores = [
            stack.enter_context(_open_store(*side, Path(root, str(number))))
            for number, side in enumerate(sides)
        ]
        rows = [row for group in options.groups for row in _measure_group(stores, group, options)]
    if options.append:
        append_run(options.append, context, rows)


if __name__ == "__main__":
    main()
