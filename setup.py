"""Builds ``kvorum``, and compiles its performance-critical modules with mypyc.

If compiling is impossible or fails, the build falls back to pure Python. With ``KVORUM_COMPILE=1``
it fails instead, and with ``KVORUM_COMPILE=0`` it does not try. At run time,
``src/kvorum/compiled_modules.py`` chooses between the compiled and the pure Python modules.

mypyc does not support metaclasses, class attributes in subclasses of ``dict``, attributes that
narrow the type of a base class, or slices of bytes whose end is before their start. Other modules
cannot subclass compiled classes, whose instances have no ``__dict__``, even if they are exceptions.
``raise ... from`` does not set ``__cause__``. A test that replaces a part of a compiled module
needs the marker ``interpreted_only``.
"""

from __future__ import annotations

import gc
import io
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path
from shutil import rmtree, which
from sysconfig import get_config_var, get_path
from typing import Any, ClassVar

from setuptools import Command, Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent
PACKAGE_DIR = ROOT / "src" / "kvorum"

COMPILED_MODULES = {
    "_cli/ctl": "quoted_bytes",
    "_common": "fair_queue key_ranges record_memory sorting step_timer",
    "_common/metrics": "definitions types",
    "_hosting/local_store": "record_publisher",
    "_member/api/gateway": (
        "body_writer gateway incremental_decode incremental_encode jsonpb responses"
    ),
    "_member/api/http": "service",
    "_member/api/rpc": "kv kv_observer range_stream unary watch",
    "_member/auth": "range_perms",
    "_member/backend": (
        "backend derived_index_file disk_thread hash joined_rows large_record_cache read_view"
        " readahead reader record_cache record_compression row_checksums write_buffer"
    ),
    "_member/lease": "expiry_queue lessor",
    "_member/mvcc": "kv_codec revision store store_reader",
    "_member/mvcc/index": (
        "count_history creation_order disk_index key_index layered_index memtable"
    ),
    "_member/mvcc/watch": (
        "event_batch hub interval_tree large_revision postponed_watchers progress_scheduler"
        " response_encoding stream types unsynced_watchers watcher watcher_group"
    ),
    "_member/peer": (
        "frame_decoder http_connection message_codec msgapp_codec peers rafthttp stream_reader"
        " stream_writer transport_context"
    ),
    "_member/raft": (
        "codec core election entry_size follower heartbeat log membership message_validation"
        " progress protobuf_wire quorum rawnode read_index read_only replication step tracker"
        " types"
    ),
    "_member/server": "event_dispatcher",
    "_member/server/apply": "applier entry_validation state_machine v2request",
    "_member/server/authn": "authenticator",
    "_member/server/cluster": "transport_callbacks",
    "_member/server/consensus": (
        "applied_feed apply_driver inbox linearizable_reads log_persister message_filter outbox"
        " proposer raftnode request_codec"
    ),
    "_member/server/disk": "aio_fsync wal_writer",
    "_member/server/kv": (
        "key_access permissions queue_ranges quota range_requests request_parser request_types"
        " response_header short_lists txn txn_compares validate"
    ),
    "_member/server/leadership": "late_heartbeats",
    "_member/server/observability": "apply_metrics watch_latency",
    "_member/server/repair": "log_loss",
    "_member/server/repair/compare": "checkpoints",
    "_member/server/responses": "chunked_reads latency_metrics responder",
    "_member/server/sidecar": "activity_reporter call_sampler revision_authors sampling",
    "_member/snap": "bolt_tree_builder",
    "_member/wal": "decoder encoder log reader record seek",
    "_wire/bolt": "layout trees",
    "_wire/http2/client": "connection",
    "_wire/http2/core": (
        "call_deadlines connection_timeouts endpoint frames grpc_framing grpc_headers"
        " header_block_assembler header_validation hpack limits stream stream_states"
    ),
    "_wire/http2/server": (
        "budget_shares call call_memory connection grpc_method http1 http_dispatcher http_messages"
        " http_stream inprocess_call input_scheduler memory_budget request_headers server"
        " server_context upload_admission"
    ),
    "_wire/pb": "canonical_reader field_count varint wire_encoding",
}
"""The modules to compile, which are those on the hot path for requests. A module is left out if it
defines a class that is subclassed elsewhere (``raft.storage``). Compiling the rest of the client
would only make a request about 5% faster."""

LENIENT_MYPY_FLAGS = (
    "--config-file=",
    "--cache-dir=build/mypy_cache",  # other flags would invalidate the cache of `make check`
    "--strict",
    "--no-site-packages",
    "--ignore-missing-imports",
    "--allow-subclassing-any",
    "--follow-imports=silent",
    "--no-warn-return-any",
    "--no-warn-unused-ignores",
)
"""Flags that hide Kvorum's dependencies from mypy. When pip builds a wheel, the dependencies are
not installed. Hiding them in every other build as well ensures that the tests run the same machine
code as users do. Full type checking is left to ``make check``."""

FAST_BUILD_OPTIONS: dict[str, Any] = {"opt_level": "1", "debug_level": "0"}
"""-O1 halves the build time. It is sufficient because most of the speedup from compiling comes from
cheaper function calls. Omitting debug information cuts the build time by another 20%, and profilers
can still show function names."""

DIRECT_CALL_FLAGS = ("-fvisibility=hidden", "-fno-plt")
"""Without these, every call between compiled functions goes through the dynamic linker's table."""

UNIT_BYTES = 1 << 20
"""How much generated C to compile at once. Larger units would only need more memory."""

MAX_COMPILERS = 4
"""Each needs memory, and a small container can see all cores of a large machine."""

MYPY_REQUIREMENT = "mypy==2.4.1"
"""This must match the version in requirements.lock, because mypy versions differ in which code they
accept."""

RUNTIME_PATCHES = {
    # Formatting an integer of 2**62 or more leaks it. Most member and cluster IDs are that large.
    b"PyObject_Str(CPyTagged_AsObject(": b"PyObject_Str(CPyTagged_LongAsObject(",
    # Python 3.12 deprecates throw() with three arguments. If an application turns warnings into
    # errors, the warning would replace the cancellation of a compiled coroutine.
    b"(_m, type, value, traceback, NULL)": b"(_m, value, NULL)",
}
"""Fixes for bugs in the runtime of that version."""

COMPILE_MODE = "0" if sys.platform == "win32" else os.environ.get("KVORUM_COMPILE", "")
"""Only the client runs on Windows."""


def main() -> None:
    if COMPILE_MODE not in ("", "0", "1"):
        raise SystemExit(f"KVORUM_COMPILE must be 0 or 1, not {COMPILE_MODE!r}")
    os.chdir(ROOT)
    commands: dict[str, type[Command]] = {
        "build_py": CleanBuildPyCommand,
        "build_ext": BuildExtensionsCommand,
        "translate": MypycCheckCommand,
    }
    # The build backend runs egg_info to find out which additional build requirements to install.
    needs_mypy = "egg_info" in sys.argv and COMPILE_MODE != "0" and not _find_missing_build_tool()
    requirements = [MYPY_REQUIREMENT] if needs_mypy else []
    setup(
        ext_modules=_generate_extensions(),
        cmdclass=commands,
        setup_requires=requirements,
    )


def _generate_extensions() -> list[Extension]:
    translates = "translate" in sys.argv
    builds = {"build_ext", "bdist_wheel", "editable_wheel"}.intersection(sys.argv)
    if COMPILE_MODE == "0" or not (builds or translates):
        return []
    missing = "" if translates else _find_missing_build_tool()
    if missing:
        _report_compile_failure(f"missing {missing}")
        return []
    if builds:
        _tell_user(
            "Compiling Kvorum. This takes about 2 minutes on 2 cores. If you only need the client"
            " or tests, set KVORUM_COMPILE=0 to skip it."
        )
    paths = [
        str((PACKAGE_DIR / directory / f"{name}.py").relative_to(ROOT))
        for directory, names in COMPILED_MODULES.items()
        for name in names.split()
    ]
    output = io.StringIO()
    try:
        from mypyc.build import mypycify

        gc.disable()  # garbage collection would take a sixth of the time and free very little
        with redirect_stdout(output):
            return list(
                mypycify(
                    [*LENIENT_MYPY_FLAGS, *paths],
                    **FAST_BUILD_OPTIONS,
                    multi_file=True,
                    group_name="kvorum",
                )
            )
    except (Exception, SystemExit) as error:
        _report_compile_failure(f"mypyc: {error}\n{output.getvalue()}")
        return []


def _patch_mypyc_runtime(extensions: list[Extension]) -> None:
    """Apply `RUNTIME_PATCHES` to the copy of mypyc's runtime in the build directory."""
    for extension in extensions:
        for path in map(Path, extension.sources):
            if path.name == "misc_ops.c":
                source = path.read_bytes()
                for old, new in RUNTIME_PATCHES.items():
                    source = source.replace(old, new)
                path.write_bytes(source)


def _combine_modules(sources: list[str]) -> list[str]:
    """Return fewer source files with the same content. Each module includes the declarations of all
    others, which take longer to parse than a small module takes to compile."""
    modules = [Path(source) for source in sources if "__native_kvorum___" in source]
    units: dict[Path, str] = {}
    total_bytes = 0
    for module in modules:
        unit = module.with_name(f"unit{total_bytes // UNIT_BYTES}.c")
        units[unit] = f'{units.get(unit, "")}#include "{module.name}"\n'
        total_bytes += module.stat().st_size
    for unit, text in units.items():
        unit.write_text(text)
    return [*map(str, units), *(source for source in sources if Path(source) not in modules)]


def _find_missing_build_tool() -> str:
    """Return the name of a missing build tool, or an empty string if nothing is missing. Without
    this check, the build would run for a minute before failing."""
    compiler = (os.environ.get("CC") or get_config_var("CC") or "cc").split()[0]
    if which(compiler) is None:
        return f"C compiler ({compiler})"
    header = Path(get_path("include"), "Python.h")
    return "" if header.exists() else f"{header}: install the Python headers (python3-dev)"


def _report_compile_failure(reason: str) -> None:
    if COMPILE_MODE == "1":
        raise SystemExit(f"cannot compile: {reason}")
    _tell_user(f"Kvorum cannot be compiled, so it will be slower: {reason}")


def _tell_user(message: str) -> None:
    """Print to the terminal if there is one, because installers hide the output of a build."""
    try:
        with open(os.open("/dev/tty", os.O_WRONLY), "w") as terminal:
            print(f"\n{message}", file=terminal)
    except OSError:
        print(message, file=sys.stderr)


class MypycCheckCommand(Command):
    """Checks that mypyc accepts the code, without compiling C. `_generate_extensions` does the
    work."""

    user_options: ClassVar[list[tuple[str, str, str]]] = []

    def initialize_options(self) -> None: ...
    def finalize_options(self) -> None: ...
    def run(self) -> None: ...


class CleanBuildPyCommand(build_py):
    """Starts from an empty directory, because setuptools would package the files of an earlier
    build, including its compiled modules."""

    def run(self) -> None:
        if not self.editable_mode:
            rmtree(self.build_lib, ignore_errors=True)
        super().run()


class BuildExtensionsCommand(build_ext):
    """Builds all extensions or none, because a partial build cannot be imported."""

    def run(self) -> None:
        try:
            self._remove_stale_extensions()
            super().run()
        except Exception as error:
            self.extensions = []
            self._remove_stale_extensions()
            _report_compile_failure(str(error))
            return
        if self.inplace and self.extensions:
            sys.path.insert(0, str(PACKAGE_DIR.parent))
            from kvorum import compiled_modules

            (PACKAGE_DIR / compiled_modules.STAMP_FILE).write_text(
                compiled_modules.format_build_stamp(PACKAGE_DIR)
            )

    def build_extensions(self) -> None:
        """Build on several cores.

        setuptools only parallelizes across extensions. One extension contains nearly all source
        files, so compile its files in parallel too.
        """
        _patch_mypyc_runtime(self.extensions)
        if sys.platform == "linux":
            for extension in self.extensions:
                extension.extra_compile_args = [*extension.extra_compile_args, *DIRECT_CALL_FLAGS]
        self.parallel = cores = min(os.cpu_count() or 1, MAX_COMPILERS)
        compile_serially = self.compiler.compile
        with ThreadPoolExecutor(cores) as pool:

            def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
                units = _combine_modules(sources)
                results = pool.map(lambda unit: compile_serially([unit], **options), units)
                return [path for objects in results for path in objects]

            self.compiler.compile = compile_in_parallel
            super().build_extensions()

    def _remove_stale_extensions(self) -> None:
        """Remove extensions left by earlier builds.

        In the checkout, remove all of them so that old and new code never mix. In the build
        directory, remove only the extensions that are no longer part of the build.
        """
        build_dir = Path(self.build_lib)
        expected = {build_dir / self.get_ext_filename(module.name) for module in self.extensions}
        stale = set(build_dir.rglob("*.so")) - expected
        if self.inplace:
            stale.update(PACKAGE_DIR.parent.rglob("*.so"), PACKAGE_DIR.glob("_compiled.*"))
        for path in stale:
            path.unlink()


main()
