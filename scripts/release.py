"""Builds a release in dist/ and tests it. The release workflow runs the same steps.

Without arguments, this script runs every step that works on a single Linux machine, and lists the
steps it skipped. You can also run an individual step, which then uses the files that earlier steps
left in dist/.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from runpy import run_path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
DIST_DIR: Final = ROOT / "dist"
WORK_DIR: Final = ROOT / "build" / "release"
LOCK_FILE: Final = ROOT / "requirements.lock"
VERSION: Final[str] = run_path(str(ROOT / "src" / "kvorum" / "version.py"))["VERSION"]
PURE_WHEEL: Final = DIST_DIR / f"kvorum-{VERSION}-py3-none-any.whl"
SDIST: Final = DIST_DIR / f"kvorum-{VERSION}.tar.gz"
ETCD3_WHEEL: Final = DIST_DIR / f"kvorum_etcd3-{VERSION}-py3-none-any.whl"

FALLBACK_UPGRADE_COMMIT: Final = "94551601"
"""The previous release, until one has been tagged."""
MAX_CLIENT_DEPENDENCIES: Final = 3

EXCLUDED_ENV_VARS: Final = (
    "PYTHONPATH",
    "KVORUM_NO_EXTENSIONS",
    "KVORUM_COMPILE",
    "MAKEFLAGS",
    "MAKELEVEL",
)
"""Environment variables that are hidden from subprocesses, because they would affect the build or
the tests."""


def check_version() -> None:
    """Check that the git tag, if there is one, matches the package version."""
    tags = run_git("tag", "--points-at=HEAD", "--list", "v*").split()
    if os.environ.get("GITHUB_REF_TYPE") == "tag":
        tags = [os.environ["GITHUB_REF_NAME"]]
    require(not tags or f"v{VERSION}" in tags, f"The version is {VERSION}, but the tag is {tags}.")
    require(VERSION in (ROOT / "CHANGELOG.md").read_text(), f"CHANGELOG.md lacks {VERSION}.")
    changed = run_git("status", "--porcelain")
    require(not (tags and changed), f"These files differ from the tag:\n{changed}")
    print(f"Version {VERSION}, {'tagged' if tags else 'not tagged'}.")


def build_distributions() -> None:
    """Build the sdists, then build the pure Python wheels from them."""
    build_sdists_and_pure_wheels(
        copy_sources(make_empty_dir(WORK_DIR / "sources")), make_empty_dir(DIST_DIR)
    )


def build_native_wheel() -> None:
    """Build the compiled wheel for this machine."""
    build_compiled_wheel(make_empty_dir(WORK_DIR / "compiled"), DIST_DIR)


def check_distributions() -> None:
    """Validate the metadata, and check that each wheel has exactly the project's files."""
    run_command(
        ensure_tool("twine"),
        "check",
        "--strict",
        *DIST_DIR.glob("*.whl"),
        *DIST_DIR.glob("*.tar.gz"),
    )
    sources = {path.relative_to("src").as_posix() for path in list_project_files("src/kvorum")}
    for wheel in sorted(DIST_DIR.glob("kvorum-*.whl")):
        files = list_wheel_files(wheel)
        compiled = {name for name in files if name.endswith(".so")}
        require(
            bool(compiled) == (wheel != PURE_WHEEL), f"{wheel.name} has {len(compiled)} .so files."
        )
        mismatched = files ^ (sources | compiled)
        require(not mismatched, f"Missing or unexpected in {wheel.name}: {sorted(mismatched)}")
    sources = {
        path.relative_to("packages/etcd3/src").as_posix()
        for path in list_project_files("packages/etcd3/src")
    }
    mismatched = list_wheel_files(ETCD3_WHEEL) ^ sources
    require(not mismatched, f"Missing or unexpected in {ETCD3_WHEEL.name}: {sorted(mismatched)}")


def check_installation() -> None:
    """Check that no package pulls in unneeded dependencies."""
    [site_packages] = install_in_new_venv("client", "kvorum").glob("lib/*/site-packages")
    dependencies = sorted(
        path.stem for path in site_packages.glob("*.dist-info") if "kvorum" not in path.name
    )
    require(len(dependencies) <= MAX_CLIENT_DEPENDENCIES, f"The client needs {dependencies}.")
    run_command(
        install_in_new_venv("etcd3", "kvorum-etcd3") / "bin" / "python", "-c", "import etcd3"
    )

    venv = create_venv("from-source")
    constraints_file = venv / "constraints.txt"
    # No version satisfies this constraint, so pip fails if anything requires mypy.
    constraints_file.write_text("mypy<0\n")
    constraints = (f"--constraint={constraints_file}", f"--build-constraint={constraints_file}")
    sdists = (f"{SDIST}[server]", *DIST_DIR.glob("kvorum_etcd3-*.tar.gz"))
    options = ("--no-cache-dir", *constraints, f"--constraint={LOCK_FILE}")
    run_pip(venv, "install", *options, *sdists, KVORUM_COMPILE="0")
    run_command(venv / "bin" / "kvorum", "--version")


def write_sboms() -> None:
    """Write a CycloneDX bill of materials for each distribution, with the locked dependencies."""
    for name in ("kvorum", "kvorum-etcd3"):
        requirement = "kvorum[server]" if name == "kvorum" else name
        path = DIST_DIR / f"{name.replace('-', '_')}-{VERSION}.cdx.json"
        options = ("--output-reproducible", f"--output-file={path}")
        run_command(
            ensure_tool("cyclonedx-py"),
            "environment",
            *options,
            install_in_new_venv("sbom", requirement),
        )
        # Set the SBOM's main component by hand. cyclonedx-py can only read it from a pyproject.toml
        # that has a static version.
        sbom = json.loads(path.read_text())
        [subject] = (component for component in sbom["components"] if component["name"] == name)
        sbom["components"].remove(subject)
        sbom["metadata"]["component"] = subject
        path.write_text(json.dumps(sbom, indent=2, sort_keys=True) + "\n")
        print(f"{path.name} lists {len(sbom['components'])} dependencies.")


def check_pure_build_reproducible() -> None:
    """Rebuild the sdists and pure wheels in another directory, and compare the two builds."""
    with temporary_rebuild_dirs() as (sources, output):
        build_sdists_and_pure_wheels(copy_sources(sources), output)
        compare_with_dist(output.iterdir())


def check_compiled_build_reproducible() -> None:
    """Rebuild the compiled wheel in another directory, and compare it with the original."""
    with temporary_rebuild_dirs() as (sources, output):
        compare_with_dist([build_compiled_wheel(sources, output)])


def run_client_tests() -> None:
    """Test the client against a real etcd, without the server's libraries."""
    python = create_pytest_venv("portable", PURE_WHEEL)
    with run_etcd() as endpoint:
        run_command(python, "-m", "pytest", "tests/e2e/portable", ETCDCTL_ENDPOINTS=endpoint)


def run_macos_tests() -> None:
    """Test the server in the pure wheel on macOS. On Linux, the tests simulate macOS."""
    options = ("--noconftest", "--override-ini=addopts=--import-mode=importlib")
    run_command(
        create_pytest_venv("macos", f"{PURE_WHEEL}[server]"),
        "-m",
        "pytest",
        *options,
        "tests/e2e/macos",
    )


def find_previous_release() -> str:
    """Return the tag or commit that upgrade tests start from."""
    tags = run_git(
        "tag", "--list", "v*", "--merged=HEAD", "--no-contains=HEAD", "--sort=creatordate"
    )
    return os.environ.get("UPGRADE_FROM") or [FALLBACK_UPGRADE_COMMIT, *tags.split()][-1]


def run_upgrade_test() -> None:
    """Upgrade clusters and applications from the previous release (or UPGRADE_FROM), and back."""
    previous = find_previous_release()
    print(f"Upgrading from {previous}.")
    directory = make_empty_dir(WORK_DIR / "previous")
    run_git("archive", f"--output={directory / 'sources.tar'}", previous)
    shutil.unpack_archive(directory / "sources.tar", directory / "sources")
    build_sdists_and_pure_wheels(directory / "sources", directory / "dist")
    options = ("-s", "--upgrade-wheels", directory / "dist", DIST_DIR)
    python = create_test_venv("upgrade") / "bin" / "python"
    run_command(
        python,
        "-m",
        "pytest",
        "tests/e2e/upgrade",
        f"--upgrade-sources={directory / 'sources' / 'src'}",
        *options,
        KVORUM_NO_EXTENSIONS="",
    )


def run_test_suite() -> None:
    """Run the complete test suite against the installed wheels, with the compiled modules."""
    run_command(ROOT / ".ci" / "run", INSTALLED=str(create_test_venv("suite").relative_to(ROOT)))


def run_cibuildwheel() -> None:
    """Compile this architecture's wheels in containers, and check that one is reproducible."""
    command = (ensure_tool("cibuildwheel"), SDIST)
    env = get_reproducible_build_env()
    run_command(*command, f"--output-dir={DIST_DIR}", **env)
    first = capture_output(*command, "--print-build-identifiers").split()[0]
    with temporary_rebuild_dirs() as (_, output):
        run_command(*command, f"--only={first}", f"--output-dir={output}", **env)
        compare_with_dist(output.iterdir())


def build_container_image() -> None:
    """Build the container image (dist/image.tar), and check that it uses compiled modules."""
    run_command("docker", "build", "--file=deploy/Containerfile", "--tag=kvorum", ".")
    run_command("docker", "run", "--rm", "kvorum", "--version")
    script = "from kvorum.compiled_modules import is_compiled; assert is_compiled()"
    run_command("docker", "run", "--rm", "--entrypoint=python", "kvorum", "-c", script)
    DIST_DIR.mkdir(exist_ok=True)
    run_command("docker", "save", f"--output={DIST_DIR / 'image.tar'}", "kvorum")


LOCAL_STEPS: Final = {
    "version": check_version,
    "build": build_distributions,
    "compile": build_native_wheel,
    "check": check_distributions,
    "install": check_installation,
    "sbom": write_sboms,
    "reproduce": check_pure_build_reproducible,
    "recompile": check_compiled_build_reproducible,
    "client": run_client_tests,
    "macos": run_macos_tests,
    "upgrade": run_upgrade_test,
    "suite": run_test_suite,
}
STEPS: Final = LOCAL_STEPS | {"cibuildwheel": run_cibuildwheel, "image": build_container_image}
WORKFLOW_ONLY_JOBS: Final = {
    "wheels": "compile for glibc and musl, on x86-64 and ARM (needs a container engine)",
    "image": "build the container image (needs a container engine)",
    "client": "test the client on Windows and macOS, and with other Python versions",
    "alpine": "test the client on Alpine (needs a container engine)",
    "macos": "test the server on a real Mac",
    "attest": "sign the provenance and the bills of materials (needs GitHub)",
    "publish-kvorum": "upload kvorum (needs a PyPI account)",
    "publish-etcd3": "upload kvorum-etcd3 (needs a PyPI account)",
    "publish-image": "push the container image (needs GitHub)",
    "announce": "create the release page (needs GitHub)",
}
"""The jobs in the release workflow that cannot run on a single Linux machine."""


# Building


def list_project_files(*directories: str) -> list[Path]:
    """Return all files that are not ignored by git. The paths are relative to the repository
    root."""
    names = run_git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *directories)
    return [Path(name) for name in names.split("\0") if name and os.path.lexists(ROOT / name)]


def copy_sources(target: Path) -> Path:
    """Copy the project's source files. Leave out artifacts from earlier builds, because setuptools
    would package them."""
    for path in list_project_files():
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, target / path, follow_symlinks=False)
    return target


def get_reproducible_build_env() -> dict[str, str]:
    """Return environment variables that make builds reproducible by pinning the timestamp and
    Python's hash seed."""
    epoch = os.environ.get("SOURCE_DATE_EPOCH") or run_git("log", "-1", "--format=%ct").strip()
    return {"SOURCE_DATE_EPOCH": epoch, "PYTHONHASHSEED": "0"}


def build_sdists_and_pure_wheels(sources: Path, output: Path) -> None:
    # Search for the projects, because earlier commits have other layouts.
    for project_file in sorted(sources.rglob("pyproject.toml")):
        run_build("--sdist", project_file.parent, output)
    for sdist in sorted(output.glob("*.tar.gz")):
        normalize_sdist(sdist)
        run_build("--wheel", unpack_sdist(sdist, sources / "build"), output, KVORUM_COMPILE="0")


def build_compiled_wheel(directory: Path, output: Path) -> Path:
    """Compile the sdist, and tag the wheel with the oldest glibc that it works with."""
    run_build("--wheel", unpack_sdist(SDIST, directory), directory, KVORUM_COMPILE="1")
    [wheel] = directory.glob("*.whl")
    auditwheel = ensure_tool("auditwheel")
    path = f"{auditwheel.parent}{os.pathsep}{os.environ['PATH']}"  # auditwheel needs patchelf
    run_command(
        auditwheel,
        "repair",
        f"--wheel-dir={directory / 'tagged'}",
        wheel,
        PATH=path,
        **get_reproducible_build_env(),
    )
    [tagged] = (directory / "tagged").iterdir()
    return Path(shutil.copyfile(tagged, output / tagged.name))


def run_build(kind: str, project: Path, output: Path, **env: str) -> None:
    options = ("-qq", kind, f"--outdir={output}", f"--dependency-constraints-txt={LOCK_FILE}")
    run_command(
        ensure_tool("pyproject-build"), *options, project, **get_reproducible_build_env(), **env
    )


def unpack_sdist(sdist: Path, directory: Path) -> Path:
    shutil.unpack_archive(sdist, directory)
    return directory / sdist.name.removesuffix(".tar.gz")


def normalize_sdist(sdist: Path) -> None:
    """Remove the local timestamps, owners and permissions that setuptools records."""
    epoch = int(get_reproducible_build_env()["SOURCE_DATE_EPOCH"])
    buffer = io.BytesIO()
    with tarfile.open(sdist) as old, tarfile.open(fileobj=buffer, mode="w") as new:
        for member in sorted(old.getmembers(), key=lambda member: member.name):
            if not member.isdir():
                content = old.extractfile(member)
                assert content is not None, member.name
                data = content.read()
                entry = tarfile.TarInfo(member.name)
                entry.size, entry.mtime = len(data), epoch
                new.addfile(entry, io.BytesIO(data))
    with sdist.open("wb") as file, gzip.GzipFile("", "wb", fileobj=file, mtime=epoch) as compressed:
        compressed.write(buffer.getvalue())


@contextmanager
def temporary_rebuild_dirs() -> Iterator[tuple[Path, Path]]:
    """Yield temporary source and output directories for a rebuild. The umask is changed inside the
    ``with`` block, to check that it does not affect the result."""
    umask = os.umask(0o077)
    try:
        with tempfile.TemporaryDirectory() as directory:
            yield (
                make_empty_dir(Path(directory, "rebuild")),
                make_empty_dir(Path(directory, "dist")),
            )
    finally:
        os.umask(umask)


def compare_with_dist(rebuilt: Iterable[Path]) -> None:
    for path in sorted(rebuilt):
        data = path.read_bytes()
        if data != (DIST_DIR / path.name).read_bytes():
            saved = shutil.copy(path, make_empty_dir(WORK_DIR / "different"))
            raise SystemExit(f"The second build, {saved}, differs from the one in dist/.")
        print(hashlib.sha256(data).hexdigest(), path.name)


def list_wheel_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    return {name for name in names if ".dist-info/" not in name and not name.endswith("/")}


# Environments


def create_venv(name: str, *, with_pip: bool = False) -> Path:
    venv = make_empty_dir(WORK_DIR / "environments" / name)
    run_command(sys.executable, "-m", "venv", *(() if with_pip else ["--without-pip"]), venv)
    return venv


def ensure_tool(name: str) -> Path:
    """Return the path of a release tool. Install the tools if they are missing or outdated."""
    venv, lock = WORK_DIR / "environments" / "tools", ROOT / "scripts/release.lock"
    if not (venv / lock.name).exists() or (venv / lock.name).read_text() != lock.read_text():
        create_venv("tools", with_pip=True)
        run_command(venv / "bin" / "pip", "install", "--quiet", f"--requirement={lock}")
        shutil.copyfile(lock, venv / lock.name)
    return venv / "bin" / name


def run_pip(venv: Path, command: str, *arguments: str | Path, **env: str) -> None:
    run_command(ensure_tool("pip"), f"--python={venv}", command, "--quiet", *arguments, **env)


def install_in_new_venv(name: str, requirement: str, *, with_pip: bool = False) -> Path:
    """Install Kvorum into a new virtual environment. pip is given a package name rather than a
    file, so it selects a wheel from dist/ in the same way as it would from PyPI. Only the
    dependencies are downloaded from the package index."""
    venv, packages = create_venv(name, with_pip=with_pip), make_empty_dir(WORK_DIR / "packages")
    run_pip(
        venv,
        "download",
        f"--dest={packages}",
        f"--constraint={LOCK_FILE}",
        f"{PURE_WHEEL}[server]",
    )
    links = (f"--find-links={packages}", f"--find-links={DIST_DIR}")
    run_pip(venv, "install", "--no-index", *links, f"{requirement}=={VERSION}")
    return venv


def create_test_venv(name: str) -> Path:
    venv = install_in_new_venv(name, "kvorum[server]", with_pip=True)
    run_pip(venv, "install", f"--requirement={LOCK_FILE}", ETCD3_WHEEL)
    return venv


def create_pytest_venv(name: str, requirement: str | Path) -> Path:
    """Create an environment with pytest and this requirement, and return its interpreter. This
    works on all platforms."""
    venv = create_venv(name, with_pip=True)
    python = venv / ("Scripts/python.exe" if os.name == "nt" else "bin/python")
    packages = (requirement, "pytest", "pytest-asyncio", "pytest-timeout")
    run_command(python, "-m", "pip", "install", "--quiet", f"--constraint={LOCK_FILE}", *packages)
    return python


@contextmanager
def run_etcd() -> Iterator[str]:
    """Run etcd 3.7 and yield its endpoint. etcd is built with Go, unless KVORUM_ETCD37 points to an
    existing binary."""
    directory = make_empty_dir(WORK_DIR / "etcd")
    binary = os.environ.get("KVORUM_ETCD37") or directory / "etcd.exe"  # the suffix is for Windows
    if not Path(binary).exists():
        run_command(
            "go", "build", "-C", ROOT / "tests/interop/etcd37", "-trimpath", "-o", binary, "."
        )
    with socket.create_server(("127.0.0.1", 0)) as probe:
        endpoint = f"127.0.0.1:{probe.getsockname()[1]}"
    urls = (f"--{kind}-client-urls=http://{endpoint}" for kind in ("listen", "advertise"))
    command = [binary, *urls, "--listen-peer-urls=http://127.0.0.1:0", "--log-level=error"]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            yield endpoint  # the client waits until etcd is ready
        finally:
            process.kill()


# Running commands


def run_command(*command: str | Path, **env: str) -> None:
    variables = {name: value for name, value in os.environ.items() if name not in EXCLUDED_ENV_VARS}
    umask = -1 if os.name == "nt" else 0o022  # wheels record the permissions of their files
    subprocess.run(command, cwd=ROOT, env=variables | env, umask=umask, check=True)


def capture_output(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def run_git(*arguments: str) -> str:
    return capture_output("git", *arguments)


def make_empty_dir(directory: Path) -> Path:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    return directory


def require(condition: bool, message: str) -> None:
    if not condition:
        raise SystemExit(message)


def main() -> None:
    sys.stdout.reconfigure(line_buffering=True)  # keep output in order with that of subprocesses
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"  {name:13}{step.__doc__}" for name, step in STEPS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    selected = parser.parse_args().steps
    if unknown := [name for name in selected if name not in STEPS]:
        parser.error(f"there is no step {unknown[0]}; choose from {', '.join(STEPS)}")
    for name in selected or LOCAL_STEPS:
        print(f"== {name}: {STEPS[name].__doc__}")
        needs_files = name not in ("version", "build", "image")
        require(PURE_WHEEL.exists() or not needs_files, "Run the step `build` first.")
        start = time.monotonic()
        try:
            STEPS[name]()
        except subprocess.CalledProcessError as error:
            command = shlex.join(map(str, error.cmd))
            raise SystemExit(f"The step `{name}` failed while running: {command}") from None
        except FileNotFoundError as error:
            raise SystemExit(f"The step `{name}` needs {error.filename}.") from None
        print(f"== {name} passed in {time.monotonic() - start:.0f} s\n")
    if not selected:
        print("The files are in dist/. These jobs only run in the release workflow:")
        for job, description in WORKFLOW_ONLY_JOBS.items():
            print(f"  {job:16}{description}")


if __name__ == "__main__":
    main()
