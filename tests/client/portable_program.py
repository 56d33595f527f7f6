"""A client program that first hides from itself what Windows lacks, and every package besides
protobuf and hpack. ``test_portable.py`` runs it."""

from __future__ import annotations

# The standard library has its own code for Windows, so it is loaded before anything is hidden.
import asyncio
import errno
import json
import os
import select
import signal
import socket
import sys
import time
from functools import partial
from typing import Any

PACKAGES = {"kvorum", "google", "hpack", *sys.stdlib_module_names}
MODULES = ["fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty"]
ATTRIBUTES = {
    errno: "ENOMEDIUM EREMOTEIO",
    os: "fork register_at_fork pread pwrite readv writev pipe2 fdatasync posix_fallocate"
    " posix_fadvise getuid geteuid getgid chown fchown killpg setsid nice uname sysconf eventfd"
    " O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW WNOHANG",
    select: "poll epoll POLLIN POLLOUT POLLERR POLLHUP",
    signal: "SIGKILL SIGSTOP SIGCONT SIGHUP SIGPIPE SIGALRM SIGCHLD SIGQUIT SIGUSR1 SIGUSR2"
    " alarm setitimer pthread_kill pthread_sigmask",
    socket: "AF_UNIX SO_REUSEPORT SOCK_CLOEXEC SOCK_NONBLOCK MSG_DONTWAIT MSG_NOSIGNAL MSG_MORE"
    " TCP_CORK TCP_INFO TCP_QUICKACK TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_KEEPINTVL TCP_KEEPCNT",
    time: "clock_gettime clock_gettime_ns CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME",
}


class OnlyDependencies:
    """An import hook that rejects packages which the client does not depend on."""

    def find_spec(self, name: str, *_: object) -> None:
        if name.partition(".")[0] not in PACKAGES:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def hide() -> None:
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # asyncio wakes itself with it
    for module, names in ATTRIBUTES.items():
        for name in names.split():
            vars(module).pop(name, None)
    sys.modules.update(dict.fromkeys(MODULES))
    sys.meta_path.insert(0, OnlyDependencies())


def blocking(url: str, tls: dict[str, Any]) -> None:
    from kvorum import Client, Unavailable
    from kvorum.recipes import Counter

    with Client(url, timeout=60, **tls) as db:
        with db.watch("blocking", after=db.revision()) as watch:
            with db.lease(ttl=60) as lease, db.lock("lock"):
                db.put("blocking", "1", lease=lease)
                assert db.get("blocking").value == b"1"
                assert lease.held
            assert watch.wait(60).entry.value == b"1"
        assert db.get("blocking") is None
        assert Counter(db, "blocking-counter").add(2) == 2
        assert db.cluster.snapshot("blocking.db") == db.revision()
    try:
        Client("unix://socket:0", timeout=0.2).get("a")
    except Unavailable as error:
        print(error)


async def concurrent(url: str, tls: dict[str, Any]) -> None:
    from kvorum import AsyncClient, Unavailable
    from kvorum.recipes import AsyncCounter

    async with AsyncClient(url, timeout=60, **tls) as db:
        async with db.watch("async", after=await db.revision()) as watch:
            async with db.lease(ttl=60) as lease, db.lock("lock"):
                await db.put("async", "1", lease=lease)
                assert (await db.get("async")).value == b"1"
                assert lease.held
            assert (await watch.wait(60)).entry.value == b"1"
        assert await db.get("async") is None
        assert await AsyncCounter(db, "async-counter").add(2) == 2
        assert await db.cluster.snapshot("async.db") == await db.revision()
    try:
        async with AsyncClient("unix://socket:0", timeout=0.2) as db:
            await db.get("a")
    except Unavailable as error:
        print(error)


def load_everything() -> None:
    """Import the pytest plugin, and the modules that the client only loads on first use."""
    from importlib import import_module
    from pkgutil import walk_packages

    import_module("kvorum.testing.plugin")
    for package in ("kvorum.client", "kvorum.recipes"):
        for module in walk_packages(import_module(package).__path__, f"{package}."):
            if module.name != "kvorum.client.tracing":  # only for programs with OpenTelemetry
                import_module(module.name)


if __name__ == "__main__":
    if sys.argv[1] == "imports":
        import pytest  # noqa: F401 - is already running when it loads the plugin

        hide()
        load_everything()
    else:
        hide()
        blocking(sys.argv[1], json.loads(sys.argv[2]))
        asyncio.run(concurrent(sys.argv[1], json.loads(sys.argv[2])))
