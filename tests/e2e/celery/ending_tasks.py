"""More tasks for the application in `tasks`, which end in unusual ways."""

import asyncio
import os
import signal

import gevent
from celery import Task, exceptions, signals
from celery.worker.control import control_command
from tasks import app, hold, record, repeat

ERRORS = {
    "SystemExit": SystemExit,
    "KeyboardInterrupt": KeyboardInterrupt,
    "CancelledError": asyncio.CancelledError,
    "GreenletExit": gevent.GreenletExit,
    "Timeout": gevent.Timeout,
    "WorkerLostError": exceptions.WorkerLostError,
    "MemoryError": MemoryError,
}


class RaisingHook(Task):
    def before_start(self, task_id, args, kwargs):
        record("started", f"early {args[0]}")
        raise ERRORS[args[0]]


class ExitingHooks(Task):
    def on_success(self, *_):
        raise SystemExit

    on_failure = on_retry = on_success


@app.task(name="tasks.leave_late", base=ExitingHooks, bind=True)
def leave_late(self, divisor):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return 1 // divisor


@app.task(name="tasks.leave")
def leave(name):
    record("started", name)
    raise ERRORS[name]


@app.task(name="tasks.leave_early", base=RaisingHook)
def leave_early(name):
    pass


@signals.before_task_publish.connect
def die_before_callback(sender, **_):
    if sender == "tasks.work" and os.path.exists("doomed"):
        os.remove("doomed")
        os.kill(os.getpid(), signal.SIGKILL)


@control_command()
def stop_at_next_task(state):
    """Let the worker stop after it has sent a task to a process, which has not confirmed it yet."""
    processes = state.consumer.pool._pool

    def stop_once_sent():
        if any(job._write_to for job in processes._cache.values()):
            raise exceptions.WorkerShutdown(0)

    state.consumer.hub.on_tick.add(stop_once_sent)
    return True


@app.task(name="tasks.catch_exit")
def catch_exit():
    try:
        leave("SystemExit")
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
