"""Tests the compiled wheel with the oldest and the newest versions that Kvorum supports.

Each environment is built in a temporary directory, which is kept if something fails. If root starts
this script, the tests run as the user nobody. Set KVORUM_COMPILE=0 to test without compiling.
"""

from __future__ import annotations

import argparse
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import distributions
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement

from scripts.release import copy_sources, require

PYTHON_VERSIONS: Final = {"oldest": "3.11", "newest": "3.14"}
SLOW_TESTS: Final = ["tests/e2e/up/test_runtime_dependencies.py", "tests/e2e/celery"]
UV: Final = Path(sys.executable).with_name("uv")
COMPILE_MODE: Final = os.environ.get("KVORUM_COMPILE") or "1"


def get_test_user() -> dict[str, Any]:
    """Return the options that make `subprocess` run a program without root."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def find_python(environment: str) -> str:
    """Return the path of the environment's interpreter. The test user searches for it, because an
    interpreter in root's home directory could not run the tests."""
    version, variable = PYTHON_VERSIONS[environment], f"{environment.upper()}_PYTHON"
    name = os.environ.get(variable) or f"python{version}"
    advice = f"Set {variable} to the path of a Python {version} that works without root."
    command = [name, "-c", "import sys; print(sys.version.split()[0], sys.executable)"]
    try:
        output = subprocess.check_output(command, cwd="/", text=True, **get_test_user())
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(f"Cannot run {name}. {advice}") from None
    found, path = output.strip().split(" ", 1)
    require(found.startswith(f"{version}."), f"{name} is Python {found}. {advice}")
    return path


def read_dependencies(wheel: Path) -> list[Requirement]:
    """Return the libraries that the wheel and its extras require. If an extra requires a newer
    version than the client, the extra counts."""
    [distribution] = distributions(path=[str(wheel)])
    requirements = map(Requirement, distribution.requires or ())
    return list({requirement.name: requirement for requirement in requirements}.values())


def pin_to_lower_bound(requirement: Requirement) -> str:
    bounds = [clause.version for clause in requirement.specifier if clause.operator == ">="]
    require(len(bounds) == 1, f"The dependency {requirement} must have one lower bound.")
    return f"{requirement.name}=={bounds[0]}"


def run_uv(sources: Path, *arguments: str | Path, stdin: str = "") -> str:
    env = os.environ | {"KVORUM_COMPILE": COMPILE_MODE, "VIRTUAL_ENV": str(sources / ".venv")}
    return subprocess.check_output([UV, *arguments], cwd=sources, env=env, input=stdin, text=True)


def install(environment: str, python: str, sources: Path) -> None:
    """Build the wheel, and install it in ``.venv`` with its dependencies and the tools."""
    run_uv(sources, "venv", "--quiet", "--seed", f"--python={python}")
    run_uv(sources, "build", "--no-build-logs", "--wheel", "--out-dir=dist")
    [wheel] = sources.glob("dist/*.whl")
    dependencies = read_dependencies(wheel)
    if environment == "oldest":
        pins = "\n".join(map(pin_to_lower_bound, dependencies))
    else:
        # Resolve these separately, so that no development tool can hold one back.
        ranges = "\n".join(f"{library.name}{library.specifier}" for library in dependencies)
        pins = run_uv(sources, "pip", "compile", "--no-header", "--no-annotate", "-", stdin=ranges)
    print("Dependencies:", *pins.split(), flush=True)
    # uv keeps the versions in its output file, unless they conflict with the pins.
    options = ("--quiet", "--group=dev", "--group=docs", "--output-file=requirements.lock")
    run_uv(sources, "pip", "compile", *options, "-", stdin=pins)
    # With hard links, giving the files to the test user would also change uv's cache.
    options = ("--quiet", "--link-mode=copy", "--requirements=requirements.lock")
    run_uv(sources, "pip", "install", *options, wheel)


def run_tests(sources: Path, pytest_args: list[str]) -> bool:
    home, user = sources.parent, get_test_user()
    if user:
        subprocess.run(["chown", "-hR", f"{user['user']}:{user['group']}", home], check=True)
    env = {
        "HOME": str(home),
        "PATH": f"{sources}/.venv/bin:{os.defpath}",
        "INSTALLED": ".venv",
        "KVORUM_NO_EXTENSIONS": "1" if COMPILE_MODE == "0" else "",
    }
    runs = [pytest_args] if pytest_args else [SLOW_TESTS, ["-m", "quick or medium"]]
    codes = [subprocess.call(["pytest", *args], cwd=sources, env=env, **user) for args in runs]
    return not any(codes)


def check_environment(environment: str, python: str, pytest_args: list[str]) -> bool:
    home = Path(tempfile.mkdtemp(prefix=f"kvorum-{environment}-"))
    print(f"== Testing the {environment} versions with {python} in {home}", flush=True)
    sources = copy_sources(home / "kvorum")
    try:
        install(environment, python, sources)
    except subprocess.CalledProcessError as error:
        print(f"This command failed: {shlex.join(map(str, error.cmd))}", flush=True)
        return False
    passed = run_tests(sources, pytest_args)
    if passed:
        shutil.rmtree(home)
    return passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PYTHON_VERSIONS, help="test only this environment")
    parser.add_argument("pytest_args", nargs="*", help="the tests to run instead of the usual ones")
    args = parser.parse_args()
    pythons = {name: find_python(name) for name in ([args.only] if args.only else PYTHON_VERSIONS)}
    failed = [
        name for name in pythons if not check_environment(name, pythons[name], args.pytest_args)
    ]
    require(not failed, f"These environments failed: {', '.join(failed)}.")


if __name__ == "__main__":
    main()
