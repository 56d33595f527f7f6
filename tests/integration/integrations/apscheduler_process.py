"""A scheduler process that logs the start and end of each run. Arguments: KIND URL LOG_FILE."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time

from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.schedulers.blocking import BlockingScheduler

from kvorum.client.session import SharedConnectionState
from kvorum.integrations.apscheduler import KvorumJobStore

THREAD_STATE = threading.local()


def capture_scheduled_time(record: logging.LogRecord) -> bool:
    """Capture a run's scheduled time from the log record.

    APScheduler does not pass this time to the job, but it does log it from the job's thread.
    """
    if record.msg.startswith("Running job"):
        THREAD_STATE.run = f"{record.args[0].id} {round(record.args[-1].timestamp())}"
    return record.levelno > logging.INFO


def run_job() -> None:
    os.write(LOG_FD, f"start {THREAD_STATE.run}\n".encode())
    time.sleep(0.05)  # Make the job last long enough that some faults occur while it is running.
    os.write(LOG_FD, f"end {THREAD_STATE.run}\n".encode())


def create_scheduler(scheduler_class: type) -> BlockingScheduler:
    store = KvorumJobStore(sys.argv[2], allow=["__main__"], at_least_once=["least*"], ttl=3)
    return scheduler_class(jobstores={"default": store})


async def main() -> None:
    create_scheduler(AsyncIOScheduler).start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    # Disable discovery, which would bypass the test's proxies.
    SharedConnectionState._discover_endpoints = lambda *_: ()
    LOG_FD = os.open(sys.argv[3], os.O_WRONLY | os.O_APPEND)
    logging.getLogger("apscheduler.executors.default").addFilter(capture_scheduled_time)
    logging.getLogger("apscheduler.executors.default").setLevel(logging.INFO)
    if sys.argv[1] == "asyncio":
        asyncio.run(main())
    elif sys.argv[1] == "blocking":
        create_scheduler(BlockingScheduler).start()
    else:
        scheduler = create_scheduler(BackgroundScheduler)
        scheduler.start()
        scheduler._thread.join()  # exit if the scheduler thread dies, so that the test notices
