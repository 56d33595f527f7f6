"""Builds ``kvorum-server``, and compiles its performance-critical modules with mypyc.

A wheel is compiled only if ``KVORUM_COMPILE=1`` is set, because that takes minutes and downloads
mypy. Any failure is then an error. ``build_ext`` compiles unless the variable is 0, and falls back
to the sources if it fails. ``src/kvorum/compiled.py`` decides which of the two a process runs.
"""

from __future__ import annotations

import gc
import io
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path
from runpy import run_path
from shutil import which
from sysconfig import get_config_var, get_path
from typing import Any, ClassVar

from setuptools import Command, Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
PACKAGE = ROOT / "src" / "kvorum"

HOT = {
    "common": "instruments keyranges rounds telemetry",
    "member/api/gateway": "answers gateway jsonpb output reading writing",
    "member/api/http": "service",
    "member/api/rpc": "kv unary watch",
    "member/auth": "rights",
    "member/backend": "backend derived layers reading recent sums view",
    "common/h2/core": (
        "assembly deadlines endpoint fields frames hpack limits message rules status stream"
        " timelimits"
    ),
    "common/h2/client": "connection",
    "common/h2/server": (
        "budget call connection exchange heads http http1 local method responder scheduler server"
        " service"
    ),
    "member/lease": "due lessor",
    "member/mvcc": "deletion index keyindex kv layer reading revision store stored",
    "member/mvcc/watch": "batch group hub intervals progress stream sync types wire",
    "common/pb": "fields wire",
    "member/peer": (
        "context framing http_connection message_codec msgapp_codec peers rafthttp stream_reader"
        " stream_writer"
    ),
    "member/raft": (
        "codec core election following heartbeat log membership plausible progress quorum rawnode"
        " read_only reads replication sizes step tracker types wire"
    ),
    "member/server": "reactions",
    "member/server/apply": "answers applier entries entry_check v2request",
    "member/server/cluster": "heartbeats host",
    "member/server/consensus": (
        "applied intake message_filter outbox proposer raftnode reads request"
    ),
    "member/server/disk": "diskthread kernelsync logwriter",
    "member/server/repair": "checkpoints log_loss",
    "member/server/sidecar": "calls reports sampling writes",
    "member/server/kv": (
        "compares header longreads operations permissions puts quota ranges times touches txn"
        " validate"
    ),
    "member/server/upkeep": "metrics watches",
    "member/server/users": "callers",
    "member/wal": "decoder encoder log passing reading record",
}
"""What a request passes on its way. Not the modules whose classes are subclassed elsewhere
(``raft.storage``), inherit from C types (``mvcc.tree``), or make classes of exceptions."""

LENIENT = (
    "--no-site-packages",
    "--ignore-missing-imports",
    "--allow-subclassing-any",
    "--follow-imports=silent",
    "--no-warn-return-any",
    "--no-warn-unused-ignores",
)
"""Where pip builds a wheel the libraries are not there. So mypy sees none of them here either: the
tests run the same machine code that an installation gets. Types are judged by ``make check``."""

CHEAP: dict[str, Any] = {"opt_level": "1", "debug_level": "0"}
"""The gain is in the calls, so that -O1 is enough, and a build takes half the time. What debuggers
of C read takes another fifth. Profilers do without: functions have their names all the same."""

MYPY = "mypy==2.4.1"
"""As in requirements.lock, because another version may reject what this one compiles."""

WANTED = os.environ.get("KVORUM_COMPILE", "")


def main() -> None:
    os.chdir(ROOT)
    commands: dict[str, type[Command]] = {
        "build_py": run_path("distributions.py")["BuildOwnFiles"],
        "build_ext": BuildCompiled,
        "translate": Translate,
    }
    # The build backend runs egg_info to ask what else it has to install.
    needs = [MYPY] if WANTED == "1" and "egg_info" in sys.argv else []
    setup(ext_modules=_extensions(), cmdclass=commands, setup_requires=needs)


def _extensions() -> list[Extension]:
    translates = "translate" in sys.argv
    installs = {"bdist_wheel", "editable_wheel"} if WANTED == "1" else set()
    builds = {"build_ext", *installs}.intersection(sys.argv)
    if WANTED == "0" or not (builds or translates):
        return []
    missing = "" if translates else _missing_tool()
    if missing:
        _give_up(f"there is no {missing}")
        return []
    paths = [
        str((PACKAGE / folder / f"{name}.py").relative_to(ROOT))
        for folder, names in HOT.items()
        for name in names.split()
    ]
    said = io.StringIO()
    try:
        from mypyc.build import mypycify

        gc.disable()  # there is hardly any garbage, and to look for it takes a sixth of the time
        with redirect_stdout(said):
            return list(mypycify([*LENIENT, *paths], **CHEAP, multi_file=True, group_name="kvorum"))
    except (Exception, SystemExit) as error:
        _give_up(f"mypyc: {error}\n{said.getvalue()}")
        return []


def _missing_tool() -> str:
    """What a compilation would fail for at its end, after a minute; empty if there is all."""
    compiler = (os.environ.get("CC") or get_config_var("CC") or "cc").split()[0]
    if which(compiler) is None:
        return f"C compiler ({compiler})"
    header = Path(get_path("include"), "Python.h")
    return "" if header.exists() else f"{header}: install the headers of Python (python3-dev)"


def _give_up(why: str) -> None:
    if WANTED == "1":
        raise SystemExit(f"cannot compile: {why}")
    print(f"not compiled, the package runs from its sources: {why}", file=sys.stderr)


class Translate(Command):
    """Only what `_extensions` does before: let mypyc say what it does not take."""

    user_options: ClassVar[list[tuple[str, str, str]]] = []

    def initialize_options(self) -> None: ...
    def finalize_options(self) -> None: ...
    def run(self) -> None: ...


class BuildCompiled(build_ext):
    """All modules or none: half of them could not be imported."""

    def run(self) -> None:
        try:
            self._remove_earlier()
            super().run()
        except Exception as error:
            self.extensions = []
            self._remove_earlier()
            _give_up(str(error))
            return
        if self.inplace and self.extensions:
            sys.path.insert(0, str(PACKAGE.parent))
            from kvorum import compiled

            (PACKAGE / compiled.STAMP).write_text(compiled.stamp(PACKAGE))

    def build_extensions(self) -> None:
        """Use all cores. setuptools does so for extensions if asked to; but one of ours has nearly
        all files, so these are compiled side by side as well."""
        self.parallel = cores = os.cpu_count() or 1
        one_by_one = self.compiler.compile
        with ThreadPoolExecutor(cores) as pool:

            def side_by_side(sources: list[str], **options: Any) -> list[str]:
                done = pool.map(lambda source: one_by_one([source], **options), sources)
                return [made for objects in done for made in objects]

            self.compiler.compile = side_by_side
            super().build_extensions()

    def _remove_earlier(self) -> None:
        """What an earlier build left: in the checkout all, which must not run with what follows; in
        the folder where it was compiled, the modules that are no longer on the list."""
        place = Path(self.build_lib)
        wanted = {place / self.get_ext_filename(module.name) for module in self.extensions}
        old = set(place.rglob("*.so")) - wanted
        if self.inplace:
            old.update(PACKAGE.parent.rglob("*.so"), PACKAGE.glob("_compiled.*"))
        for built in old:
            built.unlink()


main()
