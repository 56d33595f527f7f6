"""Kvorum's cleanup runs last, in each way in which Python runs or drops exit handlers."""

from __future__ import annotations

import subprocess
import sys
from typing import Final

import pytest

from harness.polling import HANG_SECONDS

pytestmark = pytest.mark.realtime

PREAMBLE: Final = """
import atexit
from kvorum._common import exit_hooks

def open_store():
    exit_hooks.register(stop_member, exit_hooks.Stage.MEMBERS)
    exit_hooks.register(close_client, exit_hooks.Stage.CLIENTS)

def close_client():
    print("client")

def stop_member():
    print("member")

atexit.register(print, "handler")
"""
PROGRAMS: Final = {
    "open_store(); open_store(); atexit.register(print, 'later')": "later handler client member",
    "atexit.register(open_store)": "handler client member",
    "open_store(); raise SystemExit": "handler client member",
    "open_store(); exit_hooks.unregister(close_client)": "handler member",
    "open_store(); exit_hooks.register(lambda: 1 / 0, 1)": "handler client member",
    # A child of multiprocessing does these at its start and at its end.
    "open_store(); atexit._clear(); print('running'); open_store()": "running client member",
    "open_store(); atexit._run_exitfuncs(); print('end')": "handler client member end",
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_hooks_run_once_after_all_handlers(program: str) -> None:
    command = [sys.executable, "-c", PREAMBLE + program]
    output = subprocess.check_output(command, text=True, timeout=HANG_SECONDS)
    assert output.split() == PROGRAMS[program].split()
