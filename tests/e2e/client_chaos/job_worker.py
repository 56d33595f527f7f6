"""A process that does queued and periodic jobs, most of which end badly.

Its arguments are the endpoint, the namespace, the client's form, the log, and a bug to plant.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum import AsyncClient, Client, Error
from kvorum._toolkit.job_queue.retries import Retries
from kvorum.client.schedule import Schedule
from kvorum.recipes import AsyncQueue, Queue

BAD_KINDS: Final = ("crash", "hang", "block", "cancel", "raise")
TTL_SECONDS: Final = 2
BLOCK_SECONDS: Final = TTL_SECONDS + 1


def work(log: str, source: str, name: str, claim: Any, interruption: type[BaseException]) -> None:
    with open(log, "a") as file:
        file.write(f"{source}:{name} {time.time()}\n")
    if name == "hang":
        claim.heartbeat(0.1)
        time.sleep(BLOCK_SECONDS)  # until a watchdog ends the process
    if name in ("crash", "hang"):
        os.kill(os.getpid(), signal.SIGKILL)
    if name in ("block", "late"):
        time.sleep(BLOCK_SECONDS)
    if name in ("block", "cancel"):
        raise interruption
    if name == "raise":
        raise ZeroDivisionError


def run_blocking(db: Client, log: str) -> None:
    def repeat(name: str, interval: int, lead: Any) -> None:
        for _ in lead.every(interval):
            work(log, "every", name, lead, KeyboardInterrupt)

    start_periodic_jobs(db, repeat)
    while True:
        with (
            suppress(Error, ZeroDivisionError, KeyboardInterrupt),
            Queue(db, "queue").take(ttl=TTL_SECONDS) as job,
        ):
            work(log, "queue", job.text, job, KeyboardInterrupt)


async def run_async(db: AsyncClient, log: str) -> None:
    async def repeat(name: str, interval: int, lead: Any) -> None:
        async for _ in lead.every(interval):
            work(log, "every", name, lead, asyncio.CancelledError)

    start_periodic_jobs(db, repeat)
    while True:
        with suppress(Error, ZeroDivisionError, asyncio.CancelledError):
            async with AsyncQueue(db, "queue").take(ttl=TTL_SECONDS) as job:
                work(log, "queue", job.text, job, asyncio.CancelledError)


def start_periodic_jobs(db: Any, repeat: Any) -> None:
    for name in (*BAD_KINDS, "good"):
        function = partial(repeat, name, 1 if name == "good" else 86400)
        db.run_as_leader(name, function, ttl=TTL_SECONDS)


def main(endpoint: str, namespace: str, form: str, log: str, bug: str) -> None:
    logging.disable()
    if bug == "interruptions are free":
        Retries.is_due_for_delay = lambda *_: False
    elif bug == "attempts are not stored":
        Schedule.start_attempt = lambda self: self
    if form == "async":
        asyncio.run(run_async(AsyncClient(endpoint).namespace(namespace), log))
    else:
        run_blocking(Client(endpoint).namespace(namespace), log)


if __name__ == "__main__":
    main(*sys.argv[1:])
