"""``python cprofile_wrapper.py OUTPUT SCRIPT [ARGUMENT...]``: run a script under cProfile.

Unlike ``python -m cProfile``, this also writes the profile if the script exits by sending itself a
signal. The server exits this way to let its parent process see which signal stopped it.
"""

from __future__ import annotations

import cProfile
import os
import runpy
import sys


def profile_script(output: str, script: str) -> None:
    """Run the script as the main module, with the remaining arguments in ``sys.argv``."""
    profiler = cProfile.Profile()
    kill = os.kill

    def dump_stats_and_kill(pid: int, signum: int) -> None:
        if pid == os.getpid():
            profiler.disable()
            profiler.dump_stats(output)
        kill(pid, signum)

    os.kill = dump_stats_and_kill
    profiler.enable()
    try:
        runpy.run_path(script, run_name="__main__")
    finally:
        profiler.disable()
        profiler.dump_stats(output)


if __name__ == "__main__":
    target, *sys.argv = sys.argv[1:]
    profile_script(target, sys.argv[0])
