"""Hides Linux APIs and server packages from the client if ``KVORUM_PORTABLE=1`` is set.

The restrictions apply only to the client, the recipes and the parts of Kvorum that they import.
Each import in those modules is checked, and modules such as ``os`` are replaced with restricted
versions. The tests and the standard library are unaffected, because they need Linux APIs to start
servers. The servers are also unaffected, because they run in other processes.

This mode is enabled by an environment variable rather than a pytest option, because it must take
effect before any ``conftest.py`` imports the client. Use `make_python_command` to start a client in
another process.
"""

from __future__ import annotations

import asyncio
import builtins
import os
import socket
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from types import ModuleType
from typing import Any, Final

import pytest

PORTABLE_MODE: Final = os.environ.get("KVORUM_PORTABLE") == "1"

PORTABLE_NAMES: Final = {
    "errno": "EACCES EEXIST",
    "mmap": "",
    "os": "O_RDONLY O_RDWR PathLike SEEK_SET close environ fspath fstat fsync getpid lseek name"
    " open path pipe read replace sep stat strerror urandom write",
    "select": "select",
    "selectors": "",
    "signal": "SIGINT SIGTERM",
    "socket": "AF_INET AF_INET6 AI_NUMERICHOST IPPROTO_TCP SHUT_RDWR SOCK_STREAM SOL_SOCKET"
    " SO_KEEPALIVE TCP_NODELAY close gaierror getaddrinfo gethostbyaddr gethostname socket",
    "time": "monotonic perf_counter sleep time time_ns",
}
"""Names that the client may use from platform-dependent modules. Only add names that exist on both
Windows and macOS."""
_UNIX_MODULES: Final = "ctypes curses fcntl grp posix pty pwd readline resource syslog termios tty"
"""Standard modules that the client must not import. ctypes is included because the libraries that
it loads are platform-specific."""
_UNIX_METHODS: Final = {
    socket.socket: "recvmsg recvmsg_into sendmsg",
    asyncio.SelectorEventLoop: "add_reader add_writer remove_reader remove_writer"
    " add_signal_handler remove_signal_handler create_unix_connection create_unix_server",
}
"""Methods that sockets and the default event loop do not support on Windows."""
_ALLOWED_PACKAGES: Final = {"kvorum", "google", "hpack", *sys.stdlib_module_names}
_OPTIONAL_PACKAGES: Final = {"msgspec", "opentelemetry"}
"""Optional dependencies. The client is allowed to import them on first use, but not while the
client itself is being imported."""
_SERVER_PACKAGES: Final = (
    "kvorum._cli",
    "kvorum._hosting",
    "kvorum._member",
    "kvorum._operations",
    "kvorum.embed",
)
_CLOCK_RESOLUTION_SECONDS: Final = 1 / 64
"""The resolution of the monotonic clock on Windows before Python 3.13, in seconds."""
CLOCK_TOLERANCE_SECONDS: Final = _CLOCK_RESOLUTION_SECONDS if PORTABLE_MODE else 0.0
"""A client timeout is allowed to fire this many seconds early."""


def posix_only(feature: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test in portable mode, because Windows lacks ``feature``."""
    return pytest.mark.skipif(PORTABLE_MODE, reason=f"Windows has no {feature}")


def make_python_command(source: str, *, portable: bool = PORTABLE_MODE) -> list[str]:
    """Return a command line that runs the Python code in ``source`` as a client program."""
    if portable:
        setup = f"import runpy; runpy.run_path({str(Path(__file__))!r})['hide_nonportable_apis']()"
        source = f"{setup}\n{source}"
    elif "gevent.monkey" in sys.modules:  # If the tests run under gevent, the program should too.
        source = f"from gevent import monkey; monkey.patch_all()\n{source}"
    return [sys.executable, "-c", source]


def hide_nonportable_apis() -> None:
    """Install the restrictions for the lifetime of the process, and then import all client
    modules."""
    assert "kvorum.client" not in sys.modules, "the client was imported too early"
    before = set(sys.modules)
    client_modules: set[str] = set()

    def is_client(module: str) -> bool:
        # While the client is loading, treat every Kvorum module as part of it.
        return module in client_modules if client_modules else module.startswith("kvorum.")

    # Allow `_pytest`, because pytest inserts that import when it rewrites a module's assertions.
    allowed = (_ALLOWED_PACKAGES - {*_UNIX_MODULES.split()}) | {"_pytest"}
    builtins.__import__ = _make_import_guard(is_client, allowed)
    optional = "tracing", "lease_holder", "shared_records"
    for package in ("kvorum.client", "kvorum._toolkit", "kvorum.recipes"):
        for module_info in walk_packages(import_module(package).__path__, f"{package}."):
            # Importing the first turns tracing on. Only `embed.local` imports the others.
            if module_info.name.removeprefix("kvorum.client.") not in optional:
                import_module(module_info.name)
    loaded = {name for name in set(sys.modules) - before if name.startswith("kvorum.")}
    assert not any(_is_server_module(name) for name in loaded), loaded
    # The plugin must be importable, although its fixtures need the server.
    import_module("kvorum.testing.pytest_plugin")
    client_modules.update(loaded, ["kvorum.client.tracing"])
    allowed.update(_OPTIONAL_PACKAGES)
    for owner, names in _UNIX_METHODS.items():
        for name in names.split():
            setattr(owner, name, _make_method_guard(getattr(owner, name), is_client))


def _is_server_module(name: str) -> bool:
    return ".".join(name.split(".")[:2]) in _SERVER_PACKAGES


def _make_import_guard(
    is_client: Callable[[str], bool], allowed: set[str]
) -> Callable[..., ModuleType]:
    real_import = builtins.__import__
    restricted = {
        name: _make_restricted_module(name, names.split()) for name, names in PORTABLE_NAMES.items()
    }
    vars(restricted["os"])["name"] = "nt"
    vars(restricted["time"])["monotonic"] = lambda: (
        time.monotonic() // _CLOCK_RESOLUTION_SECONDS * _CLOCK_RESOLUTION_SECONDS
    )

    def guarded_import(name: str, globals: Any = None, *args: Any, **kwargs: Any) -> ModuleType:
        importer = (globals or {}).get("__name__") or ""
        # Do not restrict imports made by C code. They can be recognized by an empty list as
        # ``fromlist``, which an import statement never passes.
        if not is_client(importer) or args[1:2] == ([],):
            return real_import(name, globals, *args, **kwargs)
        if name in restricted:
            return restricted[name]
        is_for_plugin = name == "pytest" and importer.startswith("kvorum.testing")
        if _is_server_module(name) or not (name.partition(".")[0] in allowed or is_for_plugin):
            raise ModuleNotFoundError(f"{name} is hidden from the client", name=name)
        return real_import(name, globals, *args, **kwargs)

    return guarded_import


def _make_restricted_module(name: str, names: list[str]) -> ModuleType:
    module = import_module(name)
    proxy = ModuleType(name)

    def get_attribute(attribute: str) -> Any:
        if attribute not in names and not attribute.startswith("__"):
            raise AttributeError(
                f"{name}.{attribute} is hidden from the client: see PORTABLE_NAMES"
            )
        # Look up the attribute every time, because tests patch some attributes.
        return getattr(module, attribute)

    vars(proxy)["__getattr__"] = get_attribute
    return proxy


def _make_method_guard(
    method: Callable[..., Any], is_client: Callable[[str], bool]
) -> Callable[..., Any]:
    def guarded_method(*args: Any, **kwargs: Any) -> Any:
        if is_client(sys._getframe(1).f_globals.get("__name__", "")):
            raise NotImplementedError(f"{method.__name__} is hidden from the client")
        return method(*args, **kwargs)

    return guarded_method
