"""A leader loop: one of several hosts does the work. If it fails, another one takes over.

    python leader_loop.py cleaner 60 ./clean.sh

The leader runs the command every 60 seconds. If it loses leadership, it stops the command. If
two hosts must never run the command at the same time, also use fencing: see nightly_job.py.
"""

import asyncio
import sys
from socket import gethostname

from kvorum import AsyncClient, LeaseLost


async def run_command(command: list[str]) -> None:
    process = await asyncio.create_subprocess_exec(*command)
    try:
        await process.wait()
    finally:
        if process.returncode is None:  # canceled because leadership was lost
            process.terminate()
            await process.wait()


async def main(name: str, interval: float, command: list[str]) -> None:
    async with AsyncClient() as db:
        while True:
            try:
                async with db.lead(f"leader/{name}", value=gethostname()):
                    print("this host leads", flush=True)
                    while True:
                        await run_command(command)
                        await asyncio.sleep(interval)
            except LeaseLost:
                print("another host leads", flush=True)


if len(sys.argv) < 4:
    sys.exit(__doc__)
asyncio.run(main(sys.argv[1], float(sys.argv[2]), sys.argv[3:]))
