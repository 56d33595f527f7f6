"""Measure CPU time, by sampling the stack of each thread a hundred times per second.

The CPU time that a thread has used since the last sample is attributed to its current stack. So
waiting threads are not counted, as in Go's profiles. `sys.setprofile`, which cProfile uses, would
halve the speed of the event loop.
"""

from __future__ import annotations

import sys
import threading
import time
from types import CodeType, FrameType
from typing import Final

from kvorum._member.api.profiles.profile_data import Profile, StackFrame
from kvorum.compiled_modules import is_compiled

SAMPLE_INTERVAL_SECONDS: Final = 0.01
"""Seconds between two samples, as in Go."""
MAX_STACK_DEPTH: Final = 200
"""Maximum depth of a recorded stack, counted from the innermost call."""

SWITCH_INTERVAL_SECONDS: Final = 0.0001
"""Seconds that a thread may continue when another one needs to run. With Python's default of 5 ms,
a sample would be delayed until the event loop waits for the network, and would never show it at
work."""

_COMPILED_WARNING: Final = (
    "Python does not see functions in compiled modules, so their time is attributed to their "
    "callers. To see all functions, run the member from source with KVORUM_NO_EXTENSIONS=1."
)


def record_cpu_profile(seconds: float, stop: threading.Event) -> Profile:
    """Record a profile for a number of seconds, or until ``stop`` is set. Call this in a separate
    thread."""
    profile = Profile("samples", "cpu", "nanoseconds", period=int(SAMPLE_INTERVAL_SECONDS * 1e9))
    if is_compiled():
        profile.comments.append(_COMPILED_WARNING)
    samples: dict[tuple[CodeType, ...], list[int]] = {}
    previous_interval = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    started_at = time.perf_counter()
    try:
        _sample_stacks(samples, started_at + seconds, stop)
    finally:
        sys.setswitchinterval(previous_interval)
    profile.seconds = time.perf_counter() - started_at
    for codes, (count, spent) in samples.items():
        profile.add(tuple(map(_code_to_frame, codes)), count, spent)
    return profile


def _sample_stacks(
    samples: dict[tuple[CodeType, ...], list[int]], deadline: float, stop: threading.Event
) -> None:
    sampler_id = threading.get_ident()
    cpu_times: dict[int, int] = {}
    while time.perf_counter() < deadline and not stop.wait(SAMPLE_INTERVAL_SECONDS):
        frames = sys._current_frames()
        for thread in threading.enumerate():
            frame = frames.get(thread.ident or 0)
            if frame is None or thread.ident == sampler_id or thread.native_id is None:
                continue
            used = _get_thread_cpu_ns(thread.native_id)
            spent = used - cpu_times.get(thread.native_id, used)
            cpu_times[thread.native_id] = used
            if spent > 0:
                values = samples.setdefault(_get_stack_code_objects(frame), [0, 0])
                values[0] += 1
                values[1] += spent
        # Frames keep all local variables of their functions alive.
        del frames


def _get_thread_cpu_ns(thread_id: int) -> int:
    """Return the CPU time that a thread has used so far, or 0 if it has exited.

    The clock's id is computed in the same way as by Linux, see clock_getcpuclockid(3). Python's own
    function is not safe for threads that have exited.
    """
    try:
        return time.clock_gettime_ns(~thread_id << 3 | 6)
    except OSError:
        return 0


def _get_stack_code_objects(frame: FrameType | None) -> tuple[CodeType, ...]:
    codes: list[CodeType] = []
    while frame is not None and len(codes) < MAX_STACK_DEPTH:
        codes.append(frame.f_code)
        frame = frame.f_back
    return tuple(reversed(codes))


def _code_to_frame(code: CodeType) -> StackFrame:
    return StackFrame(code.co_qualname, code.co_filename, code.co_firstlineno)
