"""More tasks for the application in `tasks`, which end in unusual ways."""

import asyncio
import sys

from tasks import app, hold, record, repeat


@app.task(name="tasks.leave")
def leave(name):
    record("started", name)
    if name == "canceled":
        raise asyncio.CancelledError
    sys.exit(0)


@app.task(name="tasks.catch_exit")
def catch_exit():
    try:
        leave("nested")
    except SystemExit:
        return "caught"


@app.task(name="tasks.hold_and_retry", bind=True)
def hold_and_retry(self, name):
    if self.request.retries:
        return name
    hold(name)
    raise self.retry(countdown=0)


@app.task(name="tasks.hold_and_send")
def hold_and_send(name):
    repeat.delay(hold(name), 1)
