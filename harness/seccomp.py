"""Runs a command under a filter for system calls, as systemd and container runtimes do."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
import sys

_NUMBERS = {
    "fadvise64": (221, 223),
    "fallocate": (285, 47),
    "getpriority": (140, 141),
    "io_setup": (206, 0),
    "ioprio_set": (251, 30),
    "madvise": (28, 233),
    "mincore": (27, 232),
    "prctl": (157, 167),
    "sched_setaffinity": (203, 122),
    "setitimer": (38, 103),
    "setpriority": (141, 140),
    "setrlimit": (160, 164),
}
"""The numbers of system calls on x86-64 and on arm64."""
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_KILL_PROCESS, _ERRNO, _ALLOW = 0x80000000, 0x50000, 0x7FFF0000
_PR_SET_NO_NEW_PRIVS, _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 38, 22, 2


def make_filter_prefix(action: str, *calls: str) -> list[str]:
    """Return the words to put before a command. ``action`` is "KILL", or the name of an error."""
    return [sys.executable, "-IS", __file__, action, ",".join(calls)]


def _install_filter(action: str, calls: list[str]) -> None:
    result = _KILL_PROCESS if action == "KILL" else _ERRNO | getattr(errno, action)
    column = ["x86_64", "aarch64"].index(platform.machine())
    program = [(_LOAD, 0, 0, 0)]
    for call in calls:
        program += [(_JUMP_IF_EQUAL, 0, 1, _NUMBERS[call][column]), (_RETURN, 0, 0, result)]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    libc, header = ctypes.CDLL(None), struct.pack("HP", len(program), ctypes.addressof(code))
    assert not libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    assert not libc.prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, header, 0, 0)


if __name__ == "__main__":
    _install_filter(sys.argv[1], sys.argv[2].split(","))
    os.execv(sys.argv[3], sys.argv[3:])
