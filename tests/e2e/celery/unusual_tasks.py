"""More tasks for the application in `tasks`, which use Celery's ways to extend a task."""

import asyncio
import inspect
import time

from celery import Celery, Task
from celery.exceptions import Reject
from celery.worker.request import Request
from tasks import app, kill, record, work

from kvorum.integrations.celery.broker import dispatcher

dispatcher._PATIENCE_SECONDS = 1


class RecordingRequest(Request):
    def on_accepted(self, *args):
        record("accepted", self.name)
        super().on_accepted(*args)


class Double(Task):
    name = "tasks.double"
    Request = RecordingRequest
    autoretry_for = (KeyError,)
    default_retry_delay = 0

    def run(self, value):
        if not self.request.retries:
            raise KeyError(value)
        return 2 * work.apply((value, "eager")).result


app.register_task(Double())


class MaybeAsync(Task):
    def __call__(self, *args, **kwargs):
        if inspect.iscoroutinefunction(self.run):
            return asyncio.run(self.run(*args, **kwargs))
        return self.run(*args, **kwargs)


@app.task(name="tasks.echo", base=MaybeAsync)
async def echo(value):
    return value


@app.task(name="tasks.create_app")
def create_app():
    return Celery("other").main


class Plain(Task):
    name = "tasks.plain"

    def run(self):
        pass


class RecordingMixin(Task):
    def on_success(self, *_):
        record("succeeded", self.name)


class Mixed(Plain, RecordingMixin):
    name = "tasks.mixed"


app.register_task(Plain())
app.register_task(Mixed())


def become_suspect(name):
    """Only return in the third attempt."""
    record("attempt", name)
    with open("journal") as journal:
        if journal.read().count(name) < 3:
            raise Reject(requeue=True)


@app.task(name="tasks.wait_for_subtask")
def wait_for_subtask(name):
    become_suspect(name)
    return work.delay(1, "subtask").get(disable_sync_subtasks=False)


@app.task(name="tasks.outlast_patience")
def outlast_patience(name):
    become_suspect(name)
    kill.delay("deadly", "self")
    time.sleep(3 * dispatcher._PATIENCE_SECONDS)
    return name
