"""Run Celery's own integration tests on Kvorum, with Redis as the control.

They come from the source distribution of the installed version. Their tasks always need a Redis.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from harness.build_cache import get_cache_dir, lock_directory
from harness.free_ports import free_port
from harness.user_project import ROOT
from kvorum.testing import Factory

FILES: Final = ("test_tasks.py", "test_inspect.py", "test_canvas.py")
STORES: Final = ("redis", "local", "cluster")
EXPECTED_FAILURES: Final = Path(__file__).with_name("expected_failures.txt")
OUTPUT_DIR: Final = ROOT / "build" / "celery"


def download_tests() -> Path:
    """Return the directory that has the package ``t``."""
    name, directory = f"celery-{version('celery')}", get_cache_dir("celery", [Path(__file__)])
    with lock_directory(directory):
        if not (directory / name).exists():
            command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest=."]
            command += ["--no-binary=celery", name.replace("-", "==")]
            subprocess.run(command, cwd=directory, check=True)
            with tarfile.open(directory / f"{name}.tar.gz") as archive:
                wanted = [one for one in archive if one.name.startswith(f"{name}/t/")]
                archive.extractall(directory, [one for one in wanted if ".." not in one.name])
    return directory / name


def prepare_tests(sources: Path, directory: Path) -> None:
    """Open the guards that require Redis's backend, and do not wait a minute for each failure."""
    shutil.copytree(sources / "t", directory / "t")
    for name in FILES:
        path = directory / "t" / "integration" / name
        guard = r"""(if not manager.app.conf.result_backend.startswith)\(+['"]redis.*:"""
        text = re.sub(guard, r'\1(("redis", "kvorum")):', path.read_text())
        # Chords of a thousand tasks keep their minute, which they need on a busy machine.
        text = re.sub(r"TIMEOUT(\) == (1000|499500)\n)", r"60\1", text)
        # One test gives 42 errbacks only a second in all, which a slow machine misses on Redis too.
        text = text.replace("TIMEOUT if i == 0 else 0,", "TIMEOUT if i == 0 else 0.5,")
        path.write_text(text.replace("TIMEOUT = 60", "TIMEOUT = 20"))
    # The tests block in Redis for longer than the default timeout of redis-py 8.
    path = directory / "t" / "integration" / "tasks.py"
    path.write_text(path.read_text().replace("port=port)", "port=port, socket_timeout=None)"))


def expect_late_acks(directory: Path) -> None:
    """With Kvorum's defaults, a task that is running has not been acknowledged."""
    path = directory / "t" / "integration" / "test_inspect.py"
    path.write_text(path.read_text().replace("'acknowledged': True", "'acknowledged': False"))


def run_tests(sources: Path, arguments: list[str], store: str) -> dict[str, bool]:
    """Return whether each test that was not skipped has passed."""
    with ExitStack() as stack:
        directory, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
        prepare_tests(sources, directory)
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        redis = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(redis.terminate)
        url, report = f"redis://127.0.0.1:{port}", OUTPUT_DIR / f"{store}.xml"
        env = os.environ | {"REDIS_HOST": "127.0.0.1", "REDIS_PORT": str(port)}
        command = [sys.executable, "-m", "pytest", "-v", f"--junitxml={report}"]
        command += [
            "--timeout=240",  # one test waits for three minutes in all
            "-o",
            "python_classes=test_*",
            "-p",
            "celery.contrib.pytest",
            *(f"t/integration/{name}" for name in FILES),
        ]
        if store != "redis":
            expect_late_acks(directory)
            shutil.copy(Path(__file__).with_name("plugin.py"), directory / "kvorum_plugin.py")
            command += "-p", "kvorum_plugin"
            url = f"kvorum://{directory}/data"
        if store == "cluster":
            cluster = stack.enter_context(stack.enter_context(Factory()).cluster(3))
            url = f"kvorum://{','.join(cluster.endpoints)}/"
        env |= {"TEST_BROKER": url, "TEST_BACKEND": url, "C_FORCE_ROOT": "1"}
        with (OUTPUT_DIR / f"{store}.log").open("w") as log:
            subprocess.run([*command, *arguments], cwd=directory, env=env, stdout=log, stderr=log)
    return {
        f"{case.attrib['classname'].removeprefix('t.integration.')}.{case.attrib['name']}": (
            case.find("failure") is None and case.find("error") is None
        )
        for case in ElementTree.parse(report).iter("testcase")
        if case.find("skipped") is None
    }


def main() -> bool:
    parser = argparse.ArgumentParser("make celery", description=__doc__)
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    options, arguments = parser.parse_known_args()
    if not shutil.which("redis-server"):
        sys.exit("Celery's tests need redis-server")
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor() as pool:  # they mostly wait
        runs = pool.map(partial(run_tests, download_tests(), arguments), options.stores)
        results = dict(zip(options.stores, runs, strict=True))
    lines = EXPECTED_FAILURES.read_text().splitlines()
    expected, is_ok = {line for line in lines if line and line[0] != "#"}, True
    control = results.get("redis")
    for store, passed in results.items():
        print(
            f"{store}: {sum(passed.values())} of {len(passed)} pass. See {OUTPUT_DIR}/{store}.log"
        )
        is_ok &= bool(passed)
        for name in sorted(passed if control is None else filter(control.get, control)):
            if not passed.get(name):
                print(f"  {'expected' if name in expected else 'FAILED'}: {name}")
                is_ok &= name in expected
    return is_ok


if __name__ == "__main__":
    sys.exit(not main())
