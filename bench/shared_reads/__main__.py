"""Runs the rows in alternating slices, and prints the medians."""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from statistics import median
from time import sleep
from typing import Any, Final, NamedTuple

from bench import shared_reads
from bench.local_store import LOCAL, REDIS, run_server
from bench.process_usage import get_process_cpu_seconds, list_descendants, wait_until_idle
from bench.run_series import append_run, collect_context
from bench.shared_reads.rows import DISKCACHE, IDLE, KEYS, MIXED, ROWS, Row

_ROOT: Final = Path(__file__).parents[2]
_BASELINE: Final = "baseline"
_MIX_PROCESSES: Final = 4


class Side:
    """A store with its workers."""

    def __init__(self, store: str, python: str, directory: Path, stack: ExitStack) -> None:
        (directory / "data").mkdir(parents=True, mode=0o700)
        self._store, self._stack = store, stack
        self._command = [python, "-m", "bench.shared_reads.worker", store, str(directory)]
        self._server = stack.enter_context(run_server(store, directory, ""))
        self._workers: list[Any] = []
        self._start_workers(1)

    def _start_workers(self, count: int) -> None:
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        for number in range(len(self._workers), count):
            worker = subprocess.Popen([*self._command, str(number)], cwd=_ROOT, **pipes)
            self._workers.append(self._stack.enter_context(worker))
            self._receive(worker)

    def _receive(self, worker: Any) -> float:
        if not (line := worker.stdout.readline()):
            raise SystemExit(f"a process has failed with {self._store}")
        return float(line)

    def _ask(self, row: Row, message: object) -> list[float]:
        self._start_workers(count := _MIX_PROCESSES if row.group == MIXED else 1)
        for worker in self._workers[:count]:
            worker.stdin.write(json.dumps(message).encode() + b"\n")
            worker.stdin.flush()
        return [self._receive(worker) for worker in self._workers[:count]]

    def prepare(self, row: Row) -> None:
        self._ask(row, row)

    def run_slice(self, row: Row, seconds: float) -> float:
        """Return the microseconds per call."""
        return 1e6 / sum(1 / time for time in self._ask(row, seconds))

    def list_server_processes(self) -> list[int]:
        return [self._server] if self._server else list_descendants(self._workers[0].pid)

    def read_server_cpu_seconds(self) -> float:
        return sum(map(get_process_cpu_seconds, self.list_server_processes()))


class Result(NamedTuple):
    """The microseconds of each slice."""

    row: Row
    own: list[float]
    other: list[float]

    @property
    def ratios(self) -> list[float]:
        return [own / other for own, other in zip(self.own, self.other, strict=True)]


def _measure_calls(row: Row, sides: Sequence[Side], pairs: int, seconds: float) -> Result:
    for side in sides:
        side.prepare(row)
        side.run_slice(row, seconds)
    result = Result(row, [], [])
    turns = list(zip(sides, (result.own, result.other), strict=True))
    for number in range(pairs):
        for side, times in turns[:: -1 if number % 2 else 1]:
            times.append(side.run_slice(row, seconds))
    return result


def _measure_idle(row: Row, sides: Sequence[Side], seconds: float) -> Result:
    """Both sides idle at once. There is one long slice, because their work comes in bursts."""
    sleep(seconds)  # the work that follows a start would count against the younger side
    wait_until_idle([pid for side in sides for pid in side.list_server_processes()])
    before = [side.read_server_cpu_seconds() for side in sides]
    sleep(seconds)
    own, other = (
        1e6 * (side.read_server_cpu_seconds() - start) / seconds
        for side, start in zip(sides, before, strict=True)
    )
    return Result(row, [own], [max(other, sys.float_info.epsilon)])


@contextmanager
def _run_sides(options: argparse.Namespace) -> Iterator[tuple[Side, Side]]:
    with ExitStack() as stack:
        directory = tempfile.TemporaryDirectory(prefix="kvorum-bench-", dir=options.data_root)
        root = Path(stack.enter_context(directory)).absolute()
        store = _BASELINE if options.baseline else REDIS
        own = Side(LOCAL, sys.executable, root / "own", stack)
        yield own, Side(store, options.baseline or sys.executable, root / "other", stack)


def compare(rows: Sequence[Row], options: argparse.Namespace) -> list[Result]:
    """Print each result as soon as it is known."""
    results, other = [], _BASELINE if options.baseline else REDIS
    with _run_sides(options) as sides:
        for group, members in groupby(rows, lambda row: row.group):
            print(f"\n{f'{group}, µs':30}{LOCAL:>12}{other:>12}{'ratio':>8}  (min..max)")
            for row in members:
                if group == IDLE:
                    result = _measure_idle(row, sides, options.idle_seconds)
                else:
                    result = _measure_calls(row, sides, options.pairs, options.seconds)
                print(_format_result(result), flush=True)
                results.append(result)
    return results


def _format_result(result: Result) -> str:
    times, ratios = f"{median(result.own):12.1f}{median(result.other):12.1f}", result.ratios
    return (
        f"{result.row.name:30}{times}{median(ratios):8.3f}  ({min(ratios):.3f}..{max(ratios):.3f})"
    )


def _describe_result(result: Result) -> dict[str, Any]:
    return {
        "name": result.row.name,
        "group": result.row.group,
        "kvorum_us": median(result.own),
        "peer_us": median(result.other),
        "ratio": median(result.ratios),
    }


def _collect_context(options: argparse.Namespace) -> dict[str, Any]:
    settings = {name: getattr(options, name) for name in ("pairs", "seconds", "keys")}
    settings["baseline"] = bool(options.baseline)
    return collect_context(Path(options.data_root or tempfile.gettempdir()), settings)


def _select_rows(options: argparse.Namespace) -> list[Row]:
    has_diskcache = not options.baseline and find_spec(DISKCACHE) is not None
    return [
        row._replace(keys=options.keys) if row.keys == KEYS else row
        for row in ROWS
        if any(fnmatchcase(row.name, pattern) for pattern in options.only or ["*"])
        and (row.is_published or not options.published)
        and (has_diskcache or row.api != DISKCACHE)
    ]


def _find_program(name: str) -> str:
    """Links are not resolved, because a virtual environment's Python is one."""
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"{name} is not a program")
    return str(Path(path).absolute())


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.shared_reads",
        description=shared_reads.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", action="append", metavar="PATTERN", help="select rows, as in 'cache.get*'")
    add("--published", action="store_true", help="only the rows of the Performance page")
    add("--baseline", type=_find_program, metavar="PYTHON", help="compare with its Kvorum")
    add("--pairs", type=int, default=15, help="slices for each row and side (15)")
    add("--seconds", type=float, default=0.05, help="the length of a slice (0.05)")
    add("--idle-seconds", type=float, default=5.0, help="how long the servers idle (5)")
    add("--keys", type=int, default=KEYS, help=f"for uniform reads and the mixes ({KEYS})")
    add("--data-root", metavar="DIR", help="where the stores go (the temporary directory)")
    add("--append", type=Path, metavar="FILE", help="add this run to a result file")
    options = parser.parse_args()
    if min(options.pairs, options.seconds, options.idle_seconds, options.keys) <= 0:
        parser.error("counts and times must be positive")
    if not (rows := _select_rows(options)):
        parser.error(f"no row is selected among: {'; '.join(row.name for row in ROWS)}")
    if not options.baseline and not shutil.which("redis-server"):
        parser.error("this needs redis-server, or --baseline")
    context = _collect_context(options)
    results = compare(rows, options)
    if options.append:
        append_run(options.append, context, list(map(_describe_result, results)))


if __name__ == "__main__":
    main()
