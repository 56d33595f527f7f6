"""Builds a release in dist/ and tests it. The release workflow runs the same steps.

Without arguments, this runs all steps that work on one Linux machine, and lists the rest. A step
can also run alone, and then uses the files that earlier steps left in dist/.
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
DIST: Final = ROOT / "dist"
WORK: Final = ROOT / "build" / "release"
LOCK: Final = ROOT / "requirements.lock"
VERSION: Final[str] = run_path(str(ROOT / "src" / "kvorum" / "version.py"))["VERSION"]
CLIENT: Final = DIST / f"kvorum-{VERSION}-py3-none-any.whl"
SERVER: Final = DIST / f"kvorum_server-{VERSION}-py3-none-any.whl"
SERVER_SDIST: Final = DIST / f"kvorum_server-{VERSION}.tar.gz"
ETCD3: Final = DIST / f"kvorum_etcd3-{VERSION}-py3-none-any.whl"

BEFORE_THE_FIRST_RELEASE: Final = "7dce4d9c"
"""The commit that the upgrade test starts from as long as no release is tagged."""
CLIENT_DEPENDENCIES: Final = 3
CLIENT_BYTES: Final = 5_000_000
"""The most that installing the client may add, including dependencies and bytecode."""

INHERITED: Final = ("PYTHONPATH", "KVORUM_PLAIN", "KVORUM_COMPILE", "MAKEFLAGS", "MAKELEVEL")
"""Variables of the caller that would change what is built or tested."""


def version() -> None:
    """Check that the tag, if there is one, names this version."""
    tags = git("tag", "--points-at=HEAD", "--list", "v*").split()
    if os.environ.get("GITHUB_REF_TYPE") == "tag":
        tags = [os.environ["GITHUB_REF_NAME"]]
    require(not tags or f"v{VERSION}" in tags, f"The version is {VERSION}, but the tag is {tags}.")
    require(VERSION in (ROOT / "CHANGELOG.md").read_text(), f"CHANGELOG.md lacks {VERSION}.")
    changed = git("status", "--porcelain")
    require(not (tags and changed), f"These files differ from the tag:\n{changed}")
    print(f"Version {VERSION}, {'tagged' if tags else 'not tagged'}.")


def build() -> None:
    """Build the sdists, and the pure Python wheels from them."""
    build_pure(copy_sources(empty(WORK / "sources")), empty(DIST))


def compile_here() -> None:
    """Build the compiled wheel for this machine."""
    build_compiled(empty(WORK / "compiled"), DIST)


def check() -> None:
    """Check the metadata, and that each source file is in exactly one distribution."""
    run(tool("twine"), "check", "--strict", *DIST.glob("*.whl"), *DIST.glob("*.tar.gz"))
    sources = {path.relative_to("src").as_posix() for path in listed("src/kvorum")}
    client = package_files(CLIENT)
    for wheel in sorted(DIST.glob("kvorum_server-*.whl")):
        server = package_files(wheel)
        require(not client & server, f"Also in {wheel.name}: {sorted(client & server)}")
        compiled = {name for name in server if name.endswith(".so")}
        require(bool(compiled) == (wheel != SERVER), f"{wheel.name} has {len(compiled)} .so files.")
        wrong = (client | server) ^ (sources | compiled | {"kvorum/_server.txt"})
        require(not wrong, f"Missing or unexpected in the client or {wheel.name}: {sorted(wrong)}")
    sources = {path.relative_to("compat/src").as_posix() for path in listed("compat/src")}
    wrong = package_files(ETCD3) ^ sources
    require(not wrong, f"Missing or unexpected in {ETCD3.name}: {sorted(wrong)}")
    with zipfile.ZipFile(CLIENT) as wheel:
        metadata = wheel.read(f"kvorum-{VERSION}.dist-info/METADATA").decode()
    pin = f"Requires-Dist: kvorum-server=={VERSION};"
    require(pin in metadata, f"{CLIENT.name} does not require the server of its own version.")


def install() -> None:
    """Check the client's size, that etcd3 needs no server, and that sdists need no type checker."""
    [site] = installed("client", "kvorum").glob("lib/*/site-packages")
    others = sorted(path.stem for path in site.glob("*.dist-info") if "kvorum" not in path.name)
    size = sum(path.stat().st_size for path in site.rglob("*") if path.is_file())
    print(f"The client takes {size / 1e6:.1f} MB, with {', '.join(others)}.")
    require(len(others) <= CLIENT_DEPENDENCIES and size <= CLIENT_BYTES, "That is too much.")
    run(installed("etcd3", "kvorum-etcd3") / "bin" / "python", "-c", "import etcd3")

    place = environment("from-source")
    forbidden = place / "constraints.txt"
    forbidden.write_text("mypy<0\n")  # no version matches, so pip fails if anything requires mypy
    constraints = (f"--constraint={forbidden}", f"--build-constraint={forbidden}")
    sdists = DIST.glob("*.tar.gz")
    pip(place, "install", "--no-cache-dir", *constraints, f"--constraint={LOCK}", *sdists)
    run(place / "bin" / "kvorum", "--version")


def sbom() -> None:
    """Write a CycloneDX bill of materials for each distribution, with the locked dependencies."""
    for name in ("kvorum", "kvorum-server", "kvorum-etcd3"):
        requirement = "kvorum[server]" if name == "kvorum-server" else name
        path = DIST / f"{name.replace('-', '_')}-{VERSION}.cdx.json"
        options = ("--output-reproducible", f"--output-file={path}")
        run(tool("cyclonedx-py"), "environment", *options, installed("sbom", requirement))
        # The tool can only take the subject from a pyproject.toml with a static version.
        bill = json.loads(path.read_text())
        [subject] = (one for one in bill["components"] if one["name"] == name)
        bill["components"].remove(subject)
        bill["metadata"]["component"] = subject
        path.write_text(json.dumps(bill, indent=2, sort_keys=True) + "\n")
        print(f"{path.name} lists {len(bill['components'])} dependencies.")


def reproduce() -> None:
    """Build the sdists and pure wheels again in another directory, and compare them."""
    with elsewhere() as (sources, output):
        build_pure(copy_sources(sources), output)
        compare(output.iterdir())


def recompile() -> None:
    """Build the compiled wheel again in another directory, and compare it."""
    with elsewhere() as (sources, output):
        compare([build_compiled(sources, output)])


def client() -> None:
    """Test the client against a real etcd, with only the client's wheel installed."""
    python = with_pytest("portable", CLIENT)
    with etcd() as endpoint:
        run(python, "-m", "pytest", "tests/e2e/portable", ETCDCTL_ENDPOINTS=endpoint)


def macos() -> None:
    """Test the pure server wheel on macOS. On Linux, the tests simulate macOS."""
    options = ("--noconftest", "--override-ini=addopts=--import-mode=importlib")
    run(with_pytest("macos", CLIENT, SERVER), "-m", "pytest", *options, "tests/e2e/macos")


def upgrade() -> None:
    """Upgrade a cluster from the previous release (or UPGRADE_FROM) to this one, and back."""
    tags = git("tag", "--list", "v*", "--merged=HEAD", "--no-contains=HEAD", "--sort=creatordate")
    earlier = os.environ.get("UPGRADE_FROM") or [BEFORE_THE_FIRST_RELEASE, *tags.split()][-1]
    print(f"Upgrading from {earlier}.")
    folder = empty(WORK / "earlier")
    git("archive", f"--output={folder / 'sources.tar'}", earlier)
    shutil.unpack_archive(folder / "sources.tar", folder / "sources")
    build_pure(folder / "sources", folder / "dist")
    options = ("-s", "--upgrade-wheels", folder / "dist", DIST)
    python = for_tests("upgrade") / "bin" / "python"
    run(python, "-m", "pytest", "tests/e2e/upgrade/test_upgrade.py", *options, KVORUM_PLAIN="")


def suite() -> None:
    """Run the complete test suite against the installed wheels, with the compiled modules."""
    run(ROOT / ".ci" / "run", INSTALLED=str(for_tests("suite").relative_to(ROOT)))


def cibuildwheel() -> None:
    """Build the compiled wheels for this processor in containers, and one of them twice."""
    command = (tool("cibuildwheel"), SERVER_SDIST)
    # The wheel's test needs the client, which is not on PyPI yet. /host is this machine's root.
    settings = {"CIBW_BEFORE_TEST": f"pip install /host{CLIENT}", **reproducible()}
    run(*command, f"--output-dir={DIST}", **settings)
    first = output_of(*command, "--print-build-identifiers").split()[0]
    with elsewhere() as (_, output):
        run(*command, f"--only={first}", f"--output-dir={output}", **settings)
        compare(output.iterdir())


def image() -> None:
    """Build the container image, check that it runs compiled, and save it as dist/image.tar."""
    run("docker", "build", "--file=deploy/Containerfile", "--tag=kvorum", ".")
    run("docker", "run", "--rm", "kvorum", "--version")
    is_compiled = "from kvorum.compiled import in_use; assert in_use()"
    run("docker", "run", "--rm", "--entrypoint=python", "kvorum", "-c", is_compiled)
    DIST.mkdir(exist_ok=True)
    run("docker", "save", f"--output={DIST / 'image.tar'}", "kvorum")


LOCAL: Final = {
    "version": version,
    "build": build,
    "compile": compile_here,
    "check": check,
    "install": install,
    "sbom": sbom,
    "reproduce": reproduce,
    "recompile": recompile,
    "client": client,
    "macos": macos,
    "upgrade": upgrade,
    "suite": suite,
}
STEPS: Final = LOCAL | {"cibuildwheel": cibuildwheel, "image": image}
ONLY_IN_THE_WORKFLOW: Final = {
    "wheels": "compile for glibc and musl, on x86-64 and ARM (needs a container engine)",
    "image": "build the container image (needs a container engine)",
    "client": "test the client on Windows and macOS, and with other Python versions",
    "alpine": "test the client on Alpine (needs a container engine)",
    "macos": "test the server on a real Mac",
    "attest": "sign the provenance and the bills of materials (needs GitHub)",
    "publish-server": "upload kvorum-server (needs a PyPI account)",
    "publish-client": "upload kvorum (needs a PyPI account)",
    "publish-etcd3": "upload kvorum-etcd3 (needs a PyPI account)",
    "publish-image": "push the container image (needs GitHub)",
    "announce": "create the release page (needs GitHub)",
}
"""The workflow's jobs that cannot run on one Linux machine."""


# Building


def listed(*folders: str) -> list[Path]:
    """Return the project's files that git does not ignore, relative to the root."""
    names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *folders)
    return [Path(name) for name in names.split("\0") if name and os.path.lexists(ROOT / name)]


def copy_sources(target: Path) -> Path:
    """Copy the project without the results of earlier builds, which setuptools would include."""
    for path in listed():
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, target / path, follow_symlinks=False)
    return target


def reproducible() -> dict[str, str]:
    """Return the variables that keep the current time and the order of sets out of a build."""
    epoch = os.environ.get("SOURCE_DATE_EPOCH") or git("log", "-1", "--format=%ct").strip()
    return {"SOURCE_DATE_EPOCH": epoch, "PYTHONHASHSEED": "0"}


def build_pure(sources: Path, output: Path) -> None:
    for project in (sources, sources / "server", sources / "compat"):
        if (project / "pyproject.toml").exists():  # there was only the first before 1.0
            run_build("--sdist", project, output)
    for sdist in sorted(output.glob("*.tar.gz")):
        normalize(sdist)
        run_build("--wheel", unpacked(sdist, sources / "build"), output)


def build_compiled(folder: Path, output: Path) -> Path:
    """Compile the server's sdist, and tag the wheel with the oldest glibc that it works with."""
    run_build("--wheel", unpacked(SERVER_SDIST, folder), folder, KVORUM_COMPILE="1")
    [wheel] = folder.glob("*.whl")
    auditwheel = tool("auditwheel")
    path = f"{auditwheel.parent}{os.pathsep}{os.environ['PATH']}"  # for patchelf
    run(
        auditwheel, "repair", f"--wheel-dir={folder / 'tagged'}", wheel, PATH=path, **reproducible()
    )
    [tagged] = (folder / "tagged").iterdir()
    return Path(shutil.copyfile(tagged, output / tagged.name))


def run_build(kind: str, project: Path, output: Path, **settings: str) -> None:
    options = ("-qq", kind, f"--outdir={output}", f"--dependency-constraints-txt={LOCK}")
    run(tool("pyproject-build"), *options, project, **reproducible(), **settings)


def unpacked(sdist: Path, folder: Path) -> Path:
    shutil.unpack_archive(sdist, folder)
    return folder / sdist.name.removesuffix(".tar.gz")


def normalize(sdist: Path) -> None:
    """Remove the times, owners and permissions of this machine, which setuptools records."""
    epoch = int(reproducible()["SOURCE_DATE_EPOCH"])
    plain = io.BytesIO()
    with tarfile.open(sdist) as old, tarfile.open(fileobj=plain, mode="w") as new:
        for member in sorted(old.getmembers(), key=lambda member: member.name):
            if not member.isdir():
                content = old.extractfile(member)
                assert content is not None, member.name
                data = content.read()
                entry = tarfile.TarInfo(member.name)
                entry.size, entry.mtime = len(data), epoch
                new.addfile(entry, io.BytesIO(data))
    with sdist.open("wb") as file, gzip.GzipFile("", "wb", fileobj=file, mtime=epoch) as packed:
        packed.write(plain.getvalue())


@contextmanager
def elsewhere() -> Iterator[tuple[Path, Path]]:
    """Yield directories for the sources and results of a second build, with another umask."""
    umask = os.umask(0o077)
    try:
        with tempfile.TemporaryDirectory() as folder:
            yield empty(Path(folder, "again")), empty(Path(folder, "dist"))
    finally:
        os.umask(umask)


def compare(rebuilt: Iterable[Path]) -> None:
    for path in sorted(rebuilt):
        data = path.read_bytes()
        if data != (DIST / path.name).read_bytes():
            kept = shutil.copy(path, empty(WORK / "different"))
            raise SystemExit(f"The second build, {kept}, differs from the one in dist/.")
        print(hashlib.sha256(data).hexdigest(), path.name)


def package_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    return {name for name in names if ".dist-info/" not in name and not name.endswith("/")}


# Environments


def environment(name: str, *, with_pip: bool = False) -> Path:
    place = empty(WORK / "environments" / name)
    run(sys.executable, "-m", "venv", *(() if with_pip else ["--without-pip"]), place)
    return place


def tool(name: str) -> Path:
    """Return the path of a release tool. Install the tools if they are missing or outdated."""
    place, lock = WORK / "environments" / "tools", ROOT / "tools" / "release.lock"
    if not (place / lock.name).exists() or (place / lock.name).read_text() != lock.read_text():
        environment("tools", with_pip=True)
        run(place / "bin" / "pip", "install", "--quiet", f"--requirement={lock}")
        shutil.copyfile(lock, place / lock.name)
    return place / "bin" / name


def pip(place: Path, command: str, *arguments: str | Path) -> None:
    run(tool("pip"), f"--python={place}", command, "--quiet", *arguments)


def installed(name: str, requirement: str, *, with_pip: bool = False) -> Path:
    """Install Kvorum by name into a new environment, so that pip chooses among the wheels in dist/
    as it would on PyPI. Only the dependencies come from the index."""
    place, packages = environment(name, with_pip=with_pip), empty(WORK / "packages")
    pip(place, "download", f"--dest={packages}", f"--constraint={LOCK}", CLIENT, SERVER)
    links = (f"--find-links={packages}", f"--find-links={DIST}")
    pip(place, "install", "--no-index", *links, f"{requirement}=={VERSION}")
    return place


def for_tests(name: str) -> Path:
    place = installed(name, "kvorum[server]", with_pip=True)
    pip(place, "install", f"--requirement={LOCK}", ETCD3)
    return place


def with_pytest(name: str, *wheels: Path) -> Path:
    """Return the Python of a new environment with these wheels. This works on all platforms."""
    place = environment(name, with_pip=True)
    python = place / ("Scripts/python.exe" if os.name == "nt" else "bin/python")
    packages = (*wheels, "pytest", "pytest-asyncio", "pytest-timeout")
    run(python, "-m", "pip", "install", "--quiet", f"--constraint={LOCK}", *packages)
    return python


@contextmanager
def etcd() -> Iterator[str]:
    """Run etcd 3.7, and yield its endpoint. Go builds it, unless KVORUM_ETCD37 names a binary."""
    folder = empty(WORK / "etcd")
    program = os.environ.get("KVORUM_ETCD37") or folder / "etcd.exe"  # the suffix is for Windows
    if not Path(program).exists():
        run("go", "build", "-C", ROOT / "tests/interop/etcd37", "-trimpath", "-o", program, ".")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        endpoint = f"127.0.0.1:{probe.getsockname()[1]}"
    urls = (f"--{kind}-client-urls=http://{endpoint}" for kind in ("listen", "advertise"))
    command = [program, *urls, "--listen-peer-urls=http://127.0.0.1:0", "--log-level=error"]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            yield endpoint  # the client waits until it is ready
        finally:
            process.kill()


# Running


def run(*command: str | Path, **settings: str) -> None:
    variables = {name: value for name, value in os.environ.items() if name not in INHERITED}
    umask = -1 if os.name == "nt" else 0o022  # wheels record the permissions of their files
    subprocess.run(command, cwd=ROOT, env=variables | settings, umask=umask, check=True)


def output_of(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def git(*arguments: str) -> str:
    return output_of("git", *arguments)


def empty(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder


def require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise SystemExit(otherwise)


def main() -> None:
    sys.stdout.reconfigure(line_buffering=True)  # keep the order with the output of subprocesses
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"  {name:13}{step.__doc__}" for name, step in STEPS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    chosen = parser.parse_args().steps
    if unknown := [name for name in chosen if name not in STEPS]:
        parser.error(f"there is no step {unknown[0]}; choose from {', '.join(STEPS)}")
    for name in chosen or LOCAL:
        print(f"== {name}: {STEPS[name].__doc__}")
        needs_files = name not in ("version", "build", "image")
        require(CLIENT.exists() or not needs_files, "Run the step `build` first.")
        start = time.monotonic()
        try:
            STEPS[name]()
        except subprocess.CalledProcessError as error:
            command = shlex.join(map(str, error.cmd))
            raise SystemExit(f"The step `{name}` failed while running: {command}") from None
        except FileNotFoundError as error:
            raise SystemExit(f"The step `{name}` needs {error.filename}.") from None
        print(f"== {name} passed in {time.monotonic() - start:.0f} s\n")
    if not chosen:
        print("The files are in dist/. These jobs only run in the release workflow:")
        for job, what in ONLY_IN_THE_WORKFLOW.items():
            print(f"  {job:16}{what}")


if __name__ == "__main__":
    main()
