"""``make run``: start a member for trying out Kvorum, and print the next steps.

The member reports readiness through systemd's notification protocol. Its log goes to a file.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import BinaryIO, Final

from kvorum._member.config import ResolvedConfig, load_config
from kvorum.compiled_modules import is_compiled
from kvorum.version import VERSION

BIN_DIR: Final = Path(sys.executable).parent
LOG_PATH: Final = Path("kvorum.log")
"""This is outside of the data directory, because a member warns about unknown files there."""
FAILURE_LOG_LINES: Final = 3
POLL_INTERVAL_SECONDS: Final = 0.2
"""How often to check whether the member has exited during startup."""

WELCOME_TEMPLATE: Final = """
Kvorum {version} is listening on {url}. Press Ctrl-C to stop it.

    Dashboard  {url}/ui/
    Data       {data}
    Log        {log}

To try it, open another terminal in this directory and run:

    {ctl} put greeting hello
    {ctl} get greeting
"""
NOT_COMPILED_HINT: Final = """
Kvorum is running as pure Python, which is slower than the compiled version.
To compile it, run `make setup`. This takes a few minutes.
"""


def main() -> int:
    """Run a member until it exits or is interrupted. If it fails, show the end of its log."""
    # Append, because a second `make run` must not erase the log of a member that is still running.
    with LOG_PATH.open("a+b") as log:
        start = log.tell()
        code = run_member(log)
        if code in (0, -signal.SIGINT, -signal.SIGTERM):
            return 0
        log.seek(start)
        lines = log.read().decode(errors="replace").splitlines()
    # A member that is still running may have logged more since.
    while len(lines) > 1 and "\tinfo\t" in lines[-1]:
        lines.pop()
    lines = lines[-FAILURE_LOG_LINES:]
    print(
        f"Kvorum has stopped. Its log, {LOG_PATH}, ends with:\n", *lines, sep="\n", file=sys.stderr
    )
    return 1


def run_member(log: BinaryIO) -> int:
    """Run a member, and print the welcome once it is ready. Return its exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal also sends Ctrl-C to the member
    with tempfile.TemporaryDirectory() as directory:
        address = f"{directory}/ready"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
            notify_socket.bind(address)
            notify_socket.settimeout(POLL_INTERVAL_SECONDS)
            member = subprocess.Popen(
                [BIN_DIR / "kvorum"],
                # --log-format would be an error if the user has set ETCD_LOG_FORMAT.
                env={"ETCD_LOG_FORMAT": "console", **os.environ, "NOTIFY_SOCKET": address},
                stderr=log,
            )
            signal.signal(signal.SIGTERM, lambda signum, frame: member.terminate())
            if wait_until_ready(member, notify_socket):
                print(format_welcome(), flush=True)
            return member.wait()


def wait_until_ready(member: subprocess.Popen[bytes], notify_socket: socket.socket) -> bool:
    """Wait until the member is ready. Return False if it exits first."""
    while member.poll() is None:
        try:
            return bool(notify_socket.recv(64))
        except TimeoutError:
            continue
    return False


def format_welcome() -> str:
    loaded = load_config([], os.environ)  # ETCD_ variables can change the address and the directory
    assert isinstance(loaded, ResolvedConfig)
    text = WELCOME_TEMPLATE.format(
        version=VERSION,
        url=loaded.config.advertise_client_urls[0],
        data=os.path.relpath(loaded.config.data_dir),
        log=LOG_PATH,
        ctl=find_client_command(),
    )
    return text if is_compiled() else text + NOT_COMPILED_HINT


def find_client_command() -> str:
    """Prefer etcd's own client, which is not available for every platform."""
    if shutil.which("etcdctl"):
        return "etcdctl"
    etcdctl = BIN_DIR / "etcdctl"
    return os.path.relpath(etcdctl if etcdctl.exists() else BIN_DIR / "kvorumctl")


if __name__ == "__main__":
    sys.exit(main())
