"""Command-line options and pytest hooks for the test suite.

pytest loads this module before Kvorum's own pytest plugin, and therefore before anything has
imported Kvorum. This lets the module control how Kvorum is imported.
"""

from __future__ import annotations

import gc
import os
import random
import signal
import sys
import time
from collections import deque
from collections.abc import Generator
from importlib import import_module
from pathlib import Path
from typing import Final

import pytest

from harness import changed_code, hide_nonportable_apis, random_seeds, realtime_guard

FIXTURE_MARKERS: Final = {
    "etcd35": "etcd",
    "etcd37_binary": "etcd",
    "browser": "browser",
    "network": "root",
    "lan": "root",
}
SLOW_MARKERS: Final = frozenset({"slow", "long", *FIXTURE_MARKERS.values()})
COMPILED_PACKAGE_TESTS: Final = tuple(
    f"tests/{kind}/{name}/"
    for kind in ("unit", "integration")
    for name in ("common", "hosting/local_store", "member", "wire")
)
SMOKE_FILE: Final = Path(__file__).parents[1] / "tests" / "smoke.txt"
QUICK_SEED: Final = 1
"""With a fixed seed, `make test` runs the same tests on every machine. CI tries other seeds."""
CHANGED_TIME_FACTOR: Final = 1.5
"""Extends ``--slow-minutes`` for the tests of changed code. One worker runs a whole file, so a long
file can need more time although the other workers have gone on to the sample."""
MAX_WORKERS: Final = 12
MAX_LOG_FILES: Final = 10
MAX_LOG_LINES: Final = 30

_START_TIME_KEY: Final = pytest.StashKey[float]()
_IS_CHANGED_KEY: Final = pytest.StashKey[bool]()
_STARTED_AT: Final = time.monotonic()


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("kvorum").addoption
    add("--seed", type=int, help="seed for all randomized tests")
    add("--long", action="store_true", help="also run the variants that are too slow for CI")
    add("--compiled", action="store_true", help="test the compiled modules, not their sources")
    add("--changed-since", metavar="COMMIT", help="start with the tests of what has changed")
    add("--slow-minutes", type=float, help="stop starting slow tests after this time")
    add("--kvorum", metavar="PATH", help="server under test (KVORUM_BIN)")
    add("--etcd35", metavar="DIR", help="directory with etcd, etcdctl and etcdutl")
    add("--raft-traces", metavar="DIR", help="checkout of etcd-io/raft")
    add("--diff-steps", type=int, help="requests in the differential test")
    add("--diff-keep-going", action="store_true", help="collect several mismatches")
    add("--diff-shrink", action="store_true", help="shrink a failing sequence")
    add("--crash-cycles", type=int, help="kills in the crash test")
    add("--chaos-seconds", type=float, help="duration of the chaos test")
    add("--fault-seconds", type=float, default=3, help="duration of the client's fault tests")
    add("--arm-venv", metavar="DIR", help="environment from scripts/build_arm.sh")
    add("--upgrade-wheels", nargs=2, metavar="DIR", help="wheels of an old and a new release")
    add("--upgrade-sources", metavar="DIR", help="src directory of an old release")


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use several workers per core, because tests (especially slow ones) spend a lot of time
    waiting.

    Do not start workers if only one file is being tested, or if output capture is disabled.
    """
    is_single_file = len(config.args) == 1 and not Path(config.args[0]).is_dir()
    if is_single_file or config.getoption("capture") == "no":
        return 0
    per_core = 2 if os.environ["KVORUM_NO_EXTENSIONS"] else 3.5
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return min(MAX_WORKERS, int(per_core * cores))


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if config.option.seed is not None:
        os.environ[random_seeds.SEED_ENV_VAR] = str(config.option.seed)
    elif _is_quick_run(config):
        os.environ.setdefault(random_seeds.SEED_ENV_VAR, str(QUICK_SEED))
    config.option.seed = random_seeds.get_session_seed()
    config.option.hypothesis_seed = config.option.hypothesis_seed or config.option.seed
    _configure_hypothesis(examples=20 if config.option.markexpr or _is_quick_run(config) else 50)
    # If pytest runs as a background job, the shell starts it with SIGINT ignored. Restore the
    # default handler, or the programs under test would ignore SIGINT too.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(config, "workerinput"):
        # Give each worker its own session. Linux divides CPU time evenly between sessions (see "The
        # autogroup feature" in sched(7)), and members run in their own sessions. If the workers
        # shared a session, they would have to split one session's CPU time between them.
        os.setsid()
        _kill_process_group_on_exit()


def _is_quick_run(config: pytest.Config) -> bool:
    markers = config.option.markexpr
    return markers == "quick" or not (config.option.file_or_dir or markers)


def _configure_hypothesis(examples: int) -> None:
    from hypothesis import settings

    # Disable Hypothesis's deadline, because tests that run in parallel make timings unreliable.
    settings.register_profile("kvorum", deadline=None, max_examples=examples, print_blob=True)
    settings.load_profile("kvorum")


def _kill_process_group_on_exit() -> None:
    """Arrange for leftover servers to be killed when this worker exits.

    This is needed because, on Ctrl-C, xdist kills the workers before they can tear down their
    fixtures.
    """
    reader, _open_until_exit = os.pipe()
    command = ["/bin/sh", "-c", "read _; kill -KILL 0"]
    os.posix_spawn(command[0], command, {}, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)])
    os.close(reader)


def pytest_sessionstart() -> None:
    """When run by `make release`, check that the tests use the installed, compiled wheels instead
    of the source tree."""
    from kvorum import compiled_modules

    if not os.environ.get("INSTALLED"):
        return
    if not Path(compiled_modules.__file__).is_relative_to(sys.prefix):
        raise pytest.UsageError(
            f"INSTALLED is set, but the tests imported {compiled_modules.__file__}"
        )
    if not (compiled_modules.is_compiled() or os.environ["KVORUM_NO_EXTENSIONS"]):
        raise pytest.UsageError(
            "INSTALLED is set, but the wheel is not compiled: see step `compile`"
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude pytest's test items from garbage collection, since they live for the whole
    session."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def reset_gc_freeze() -> None:
    """Undo a test's ``gc.freeze()``, but keep pytest's test items frozen.

    If a full garbage collection had to scan those items, it would pause later tests for longer than
    their election timeouts.
    """
    gc.unfreeze()
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add markers to each test based on its place and the fixtures that it uses.

    If the command line has no paths and no ``-m`` option, select only the quick tests.
    """
    only_quick = _is_quick_run(config)
    test_paths = tuple(config.getini("testpaths"))
    smoke_tests = set(read_test_list(SMOKE_FILE))
    selected: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    for item in items:
        for fixture in FIXTURE_MARKERS.keys() & _get_fixture_names(item):
            item.add_marker(FIXTURE_MARKERS[fixture])
        if item.get_closest_marker("long") and not config.getoption("long"):
            item.add_marker(pytest.mark.skip(reason="needs --long"))
        marks = {mark.name for mark in item.iter_markers()}
        if _matches_list(item.nodeid, smoke_tests):
            item.add_marker("smoke")
            item.add_marker("quick")
        elif item.nodeid.startswith(test_paths) and not marks & SLOW_MARKERS:
            item.add_marker("medium" if "realtime" in marks else "quick")
        else:
            item.add_marker("slow")
        is_quick = item.get_closest_marker("quick") is not None
        if item.nodeid.startswith(COMPILED_PACKAGE_TESTS):
            item.add_marker("compiled_package")
        lacks_sources = "interpreted_only" in marks and not os.environ["KVORUM_NO_EXTENSIONS"]
        is_excluded = lacks_sources or (only_quick and not is_quick)
        (deselected if is_excluded else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    base = config.option.changed_since
    is_sample = base or config.option.slow_minutes is not None
    items[:] = _put_changed_first(selected, base) if is_sample else _put_longest_first(selected)


def _put_changed_first(items: list[pytest.Item], base: str | None) -> list[pytest.Item]:
    """Otherwise, the order of the files depends only on the seed, so all workers agree on it."""
    changed = changed_code.find_tests(changed_code.list_changed_files(base) if base else ())
    seed = random_seeds.get_session_seed()
    # If time runs out, it should not be for a package's own tests, which are short.
    own = tuple(one for one in changed if one.startswith(("tests/unit/", "tests/integration/")))
    places = {
        file: (
            not file.startswith(own),
            not file.startswith(changed),
            random.Random(f"{seed} {file}").random(),
        )
        for file in set(map(_get_file, items))
    }
    for item in items:
        item.stash[_IS_CHANGED_KEY] = item.nodeid.startswith(changed)
    return sorted(items, key=lambda item: places[_get_file(item)])


def _get_file(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def _put_longest_first(items: list[pytest.Item]) -> list[pytest.Item]:
    """Interop tests wait the longest. The files of short tests at the end keep all workers busy."""
    slow_files = {item.path for item in items if not _is_short(item)}
    return sorted(
        items,
        key=lambda item: (
            not item.nodeid.startswith("tests/interop/"),
            item.path not in slow_files,
        ),
    )


def _is_short(item: pytest.Item) -> bool:
    marks = {mark.name for mark in item.iter_markers()}
    return bool(marks & {"quick", "medium"}) and "smoke" not in marks


def read_test_list(path: Path) -> list[str]:
    """Return the lines of a list of tests, without its comments."""
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def _matches_list(test_id: str, tests: set[str]) -> bool:
    """Whether ``tests`` has this test with its parameters, or without any."""
    name = test_id.removeprefix("tests/")
    return name in tests or name.partition("[")[0] in tests


def _get_fixture_names(item: pytest.Item) -> list[str]:
    """Return the names of a test's fixtures.

    String parameters are included, because the test may pass them to ``getfixturevalue``.
    """
    params = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return [
        *getattr(item, "fixturenames", ()),
        *(param for param in params if isinstance(param, str)),
    ]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    is_guarded = item.get_closest_marker("quick") and not item.get_closest_marker("smoke")
    with realtime_guard.record_uses(enabled=bool(is_guarded)):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _skip_if_out_of_time(item)
    random.seed(f"{random_seeds.get_session_seed()} {item.nodeid}")


def _skip_if_out_of_time(item: pytest.Item) -> None:
    minutes, marks = item.config.option.slow_minutes, {mark.name for mark in item.iter_markers()}
    if minutes is None or "slow" not in marks or marks & {"smoke", "skip"}:
        return
    is_changed = item.stash.get(_IS_CHANGED_KEY, False)
    if time.monotonic() - _STARTED_AT >= 60 * minutes * (CHANGED_TIME_FACTOR if is_changed else 1):
        code = "changed" if is_changed else "unchanged"
        pytest.skip(f"no time was left for these slow tests of {code} code")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a quick test that has used real time. When a test fails, add its random seed and the
    logs from that test to the report."""
    report = yield
    if (problem := realtime_guard.take_problem()) and report.passed:
        report.outcome, report.longrepr = "failed", problem
    started_at = item.stash.setdefault(_START_TIME_KEY, call.start)
    if report.failed:
        for path in _find_logs_since(item.config._tmp_path_factory.getbasetemp(), started_at):
            with path.open(errors="replace") as log:
                lines = [line.rstrip()[:500] for line in deque(log, MAX_LOG_LINES)]
            report.sections.append((str(path), "\n".join(lines)))
        command = f"pytest '{item.nodeid}' --seed {random_seeds.get_session_seed()}"
        if item.config.getoption("long"):
            command += " --long"
        if marker := "quick" if _is_quick_run(item.config) else item.config.option.markexpr:
            command += f" -m '{marker}'"  # use the same number of Hypothesis examples
        if not os.environ.get("KVORUM_NO_EXTENSIONS", "1"):
            command += " --compiled"
        report.sections.append(("to repeat this test", command))
    return report


def _find_logs_since(directory: Path, started_at: float) -> list[Path]:
    logs = [
        Path(parent, name)
        for parent, _, names in os.walk(directory)
        for name in names
        if name == "log" or name.endswith(".log")
    ]
    recent = (log for log in logs if log.is_file() and log.stat().st_mtime >= started_at)
    return sorted(recent)[:MAX_LOG_FILES]


# Test the Python sources by default, even if they have been compiled. Kvorum is imported before
# pytest has parsed its options. Workers and other subprocesses inherit the choice.
if "--compiled" in sys.argv:
    os.environ["KVORUM_NO_EXTENSIONS"] = ""
os.environ.setdefault("KVORUM_NO_EXTENSIONS", "1")
# Disable grpcio's fork support, since no child process uses grpcio. Otherwise, if a test forked
# while a channel was open, grpcio would restart its threads in the child, and then abort when the
# child closed the file descriptors that those threads use.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
# A child must not collect the garbage of earlier tests either: closing their channels can abort it.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=gc.freeze)
pytest.register_assert_rewrite("harness.doc_example_runner")
if hide_nonportable_apis.PORTABLE_MODE:
    # Import the plugin before hiding the Linux-specific APIs, because its fixtures need them to
    # start servers.
    import_module("kvorum.testing.pytest_plugin")
    hide_nonportable_apis.hide_nonportable_apis()
