"""Sets up the process of a member: signals, limits, unhandled errors, and the init daemon."""

from __future__ import annotations

import gc
import os
import resource
import signal
import socket
import sys
import time
from typing import Final

from kvorum._common import log
from kvorum._common.current_process import mark_process_dedicated
from kvorum._common.error_hooks import install_error_hooks
from kvorum._common.tuning import tune_malloc

SWITCH_INTERVAL_SECONDS: Final = 0.0005
"""How long a thread waits for the interpreter, in seconds, before it asks the event loop's thread
to release it (`sys.setswitchinterval`). Two threads wait: the backend's while it commits, and the
log's after each sync, on systems where the kernel cannot sync the log asynchronously. Measured
there: with Python's 5 ms, a sync of 0.3 ms took 5.4 ms (median). With this value, it took 0.8 ms,
and the loop was 7% slower. Where the kernel syncs the log, a longer interval has no advantage."""

SIGNAL_EXIT_TIMEOUT_SECONDS: Final = 10.0
"""How long a signal may take to stop the process, in seconds."""

GC_THRESHOLD: Final = (20_000, 3, 300)
"""By default, Python searches for reference cycles after every 700 new objects. The objects of a
request live for one iteration of the loop and form no cycles, so this search would find nothing,
and take 4% of the write path. The second number limits how many objects survive until they are
searched together, which takes 4 ms for 20,000 of them."""

_OPEN_MAX: Final = 10240
"""The number of open files that every version of macOS allows a process."""

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
SIGNAL_NAMES: Final = {signal.SIGTERM: "terminated", signal.SIGINT: "interrupt"}
"""Go's names for these signals, for the log."""

_IGNORED_SIGNALS: Final = "USR1 USR2 PIPE ALRM XCPU XFSZ VTALRM PROF WINCH IO PWR"
"""Signals that Go's runtime ignores, like most real-time signals. By default, they terminate a
process, and log rotation sends USR1. HUP, QUIT and similar signals also terminate etcd."""

lg = log.get_logger()


def configure_signals() -> None:
    """Ignore the signals that etcd ignores. Until the member is running, the others terminate the
    process immediately: there is nothing to close, and Python's handler for Ctrl-C would print a
    traceback."""
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_DFL)
    # macOS does not have PWR.
    ignored = {getattr(signal, f"SIG{name}", None) for name in _IGNORED_SIGNALS.split()}
    # The first real-time signal terminates etcd.
    first_realtime = getattr(signal, "SIGRTMIN", signal.NSIG)
    for signum in signal.valid_signals():
        if signum in ignored or signum > first_realtime:
            signal.signal(signum, signal.SIG_IGN)


def exit_by_signal(signum: signal.Signals) -> int:
    """Terminate the process by the signal's default action, so that its parent sees the reason.

    In process 1, signals have no default action, so this returns the exit code 0.
    """
    if os.getpid() == 1:
        return 0
    signal.signal(signum, signal.SIG_DFL)
    os.kill(os.getpid(), signum)
    # This may take a moment, because the system may deliver the signal to another thread.
    time.sleep(SIGNAL_EXIT_TIMEOUT_SECONDS)
    raise AssertionError(f"still running after {signum.name}")


def prepare_process() -> None:
    """Set up the process for a member. Call this before the member's modules are imported."""
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    raise_file_limit()
    tune_malloc()
    mark_process_dedicated()
    install_error_hooks()
    gc.set_threshold(*GC_THRESHOLD)
    # Exclude the objects imported so far from garbage collection, because they are never freed.
    gc.freeze()


def raise_file_limit() -> None:
    """Raise the limit of open files to the hard limit, like Go's runtime at startup."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports no hard limit, but may reject anything above its OPEN_MAX.
    limit = max(soft, _OPEN_MAX) if hard == resource.RLIM_INFINITY else hard
    if soft != limit:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except (OSError, ValueError) as error:
            lg.warn("failed to raise the limit of open files", error=error)


def notify_init_daemon() -> None:
    """Notify systemd that the member is ready, if the service has Type=notify (sd_notify(3))."""
    lg.info("notifying init daemon")
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(1.0)
                # A leading @ means a socket in the abstract namespace, whose name starts with NUL.
                sock.sendto(b"READY=1", address.replace("@", "\0", 1))
        except OSError as error:
            lg.error("failed to notify systemd for readiness", error=error)
            return
    lg.info("successfully notified init daemon")
