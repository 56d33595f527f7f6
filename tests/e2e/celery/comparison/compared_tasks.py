"""The application that runs on both brokers. It uses only Celery's own names.

A task's ID is ``PLACE.ENDING.ROLE``. An ending is ``STEP-ACTION``, or several of them joined by
``+``. The action happens when the task with the role ``task`` first reaches that step. Only
`LASTING_FAULTS` happen again.
"""

import asyncio
import json
import os
import signal
import sys
import threading
import time
import traceback
from functools import partial, wraps
from itertools import chain
from pathlib import Path

from celery import Celery, Task, current_task, exceptions, signals
from celery.backends.base import Backend
from celery.worker import state
from celery.worker.request import Request
from greenlet import getcurrent

app = Celery("compared")
if (url := os.environ["TEST_STORE"]).startswith("redis:"):
    # Otherwise, a spawned process would import it within the time limit of its first task.
    import celery.backends.redis  # noqa: F401

    app.conf.update(broker_url=url, result_backend=url)
else:
    from kvorum.integrations.celery import configure

    configure(app, url)
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))

POOL = os.environ["TEST_POOL"]
TICKS = Path("ticks")
TICK_SECONDS = 0.1
LASTING_FAULTS = {"body-error", "store-broken", "store_start-broken"}
greenlets = []


def record(event, task_id, *details):
    with open("journal", "a") as journal:
        journal.write(f"{json.dumps([event, task_id, *details])}\n")


def reach(step, task_id):
    case, _, role = task_id.rpartition(".")
    if role != "task":
        return
    for fault in case.partition(".")[2].split("+"):
        at, _, action = fault.partition("-")
        done = Path("done", f"{case}.{fault}")
        if at == step and (fault in LASTING_FAULTS or not done.exists()):
            done.touch()
            ACTIONS[action]()


def throw(kind, *arguments):
    raise kind(*arguments)


def throw_from_gevent(name):
    import gevent

    raise getattr(gevent, name)()


def hang():
    while True:
        time.sleep(TICK_SECONDS)


def wait_for_worker(seconds):
    """Measure with the worker's own timer, so that a slow worker has the time to do its part."""
    end = TICKS.stat().st_size + seconds / TICK_SECONDS
    while TICKS.stat().st_size < end:
        time.sleep(TICK_SECONDS / 2)


def overrun():
    wait_for_worker(2)  # twice the time limit


def catch_limit():
    try:
        hang()
    except exceptions.SoftTimeLimitExceeded:
        return


def end_process(how, *arguments):
    """Until the worker has heard that a process has accepted a task, that counts as waiting."""
    if os.getpid() != os.getpgrp():
        wait_for_worker(2 * TICK_SECONDS)
    how(*arguments)
    hang()


def stop_worker_coldly():
    if POOL == "solo":  # which has no way to interrupt a task
        os.kill(os.getpid(), signal.SIGQUIT)
    else:
        end_process(os.kill, os.getpgrp(), signal.SIGQUIT)


def revoke_self():
    app.control.revoke(current_task.request.id, terminate=True)
    hang()


class UnusualExit(BaseException):
    pass


ACTIONS = {
    "nothing": lambda: None,
    "error": partial(throw, ValueError),
    "broken": partial(throw, OSError),
    "unpicklable_error": lambda: throw(ValueError, threading.Lock()),
    "MemoryError": partial(throw, MemoryError),
    "SystemExit": partial(throw, SystemExit, 1),
    "KeyboardInterrupt": partial(throw, KeyboardInterrupt),
    "GeneratorExit": partial(throw, GeneratorExit),
    "CancelledError": partial(throw, asyncio.CancelledError),
    "BaseException": partial(throw, UnusualExit),
    "BaseExceptionGroup": partial(throw, BaseExceptionGroup, "several", [UnusualExit()]),
    "Timeout": partial(throw_from_gevent, "Timeout"),
    "GreenletExit": partial(throw_from_gevent, "GreenletExit"),
    "WorkerShutdown": partial(throw, exceptions.WorkerShutdown),
    "WorkerTerminate": partial(throw, exceptions.WorkerTerminate),
    "WorkerLostError": partial(throw, exceptions.WorkerLostError),
    "Terminated": partial(throw, exceptions.Terminated),
    "TimeLimitExceeded": partial(throw, exceptions.TimeLimitExceeded),
    "Ignore": partial(throw, exceptions.Ignore),
    "Reject": partial(throw, exceptions.Reject, "no", False),
    "requeue": partial(throw, exceptions.Reject, "later", True),
    "retry": lambda: current_task.retry(countdown=0),
    "last_retry": lambda: current_task.retry(countdown=0, max_retries=0),
    "replace": lambda: current_task.replace(follow.si()),
    "soft_limit": overrun,
    "hard_limit": overrun,
    "caught_limit": catch_limit,
    "hard_limit_hang": hang,
    "revoke": revoke_self,
    "exit": partial(end_process, os._exit, 1),
    "sigkill": lambda: end_process(os.kill, os.getpid(), signal.SIGKILL),
    "sigterm": lambda: end_process(os.kill, os.getpid(), signal.SIGTERM),
    "warm_shutdown": lambda: os.kill(os.getpgrp(), signal.SIGTERM),
    "cold_shutdown": stop_worker_coldly,
    "worker_sigkill": partial(end_process, os.killpg, 0, signal.SIGKILL),
}


class Hooks(Task):
    def before_start(self, task_id, *_):
        reach("before_start", task_id)

    def on_success(self, _value, task_id, *_):
        reach("on_success", task_id)

    def on_failure(self, _error, task_id, *_):
        reach("on_failure", task_id)

    def on_retry(self, _error, task_id, *_):
        reach("on_retry", task_id)

    def after_return(self, _state, _value, task_id, *_):
        reach("after_return", task_id)


class AckingRequest(Request):
    """Has the step ``ack``, at which the worker's main process learns of a success. That is just
    before a late acknowledgment."""

    def acknowledge(self):
        if Path("done", self.id).exists():
            reach("ack", self.id)
        super().acknowledge()

    def send_event(self, type, **fields):
        if type == "task-succeeded":
            reach("ack", self.id)
        super().send_event(type, **fields)


@app.task(name="end", base=Hooks, bind=True)
def end(self, *_):
    reach("body", self.request.id)
    return object() if ".result-unserializable." in self.request.id else "value"


@app.task(name="end_at_ack", base=Hooks, Request=AckingRequest)
def end_at_ack(*_):
    return "value"


@app.task(name="follow", bind=True)  # as an errback, a bound task gets a message of its own
def follow(_self, *arguments):
    return list(arguments)


@app.task(name="mark", bind=True, ignore_result=True)
def mark(self):
    record("marked", self.request.id)


@signals.worker_ready.connect
def start_ticking(sender, **_):
    ticks = TICKS.open("ab", buffering=0)
    sender.timer.call_repeatedly(TICK_SECONDS, ticks.write, (b".",))
    record("ready", os.getpid())


def is_pool_busy():
    """A thread or greenlet goes on after ``task_postrun``, and may still send an errback."""
    frames = chain.from_iterable(map(traceback.walk_stack, sys._current_frames().values()))
    is_in_thread = any(frame.f_code.co_name == "apply_target" for frame, _ in frames)
    return is_in_thread or any(one.parent and not one.dead for one in greenlets)


@signals.task_received.connect
def on_received(request, **_):
    if request.name == "mark":
        held = [one.id for one in tuple(state.reserved_requests)]
        record("held", request.id, held, is_pool_busy())
    else:
        record("received", request.id)


def wait_for_end(task_id):
    while not Path("done", task_id).exists():
        time.sleep(TICK_SECONDS / 5)


def keep_order(task_id, retries):
    """Decide the races between the tasks of a case."""
    case, _, role = task_id.rpartition(".")
    # The wait would count toward a time limit.
    if case.startswith("chord_part.") and role == "task" and "_limit" not in case:
        wait_for_end(f"{case}.before")  # so that this part sends the callback
    if retries or (case.startswith("chain_start.") and role == "next"):
        # The run that has sent this task may still store a state for it.
        if not case.endswith(("sigkill", "hang")):
            wait_for_end(f"{case}.task")
        time.sleep(3 * TICK_SECONDS)  # a worker that is exiting has stopped its timer


@signals.task_prerun.connect
def on_prerun(task_id, task, **_):
    if task.name == "mark":
        return
    record("started", task_id)
    greenlets.append(getcurrent())
    if POOL != "solo":
        keep_order(task_id, task.request.retries)
    reach("prerun", task_id)


@signals.task_postrun.connect
def on_postrun(task_id, task, **_):
    if task.name != "mark":
        Path("done", task_id).touch()
        record("ended", task_id)
        reach("postrun", task_id)


def reach_in_task(step, **_):
    if current_task and current_task.request.id:
        reach(step, current_task.request.id)


signals.before_task_publish.connect(partial(reach_in_task, "send"), weak=False)
signals.after_task_publish.connect(partial(reach_in_task, "sent"), weak=False)


def add_steps(store_result):
    @wraps(store_result)
    def store_with_steps(backend, task_id, result, state, *arguments, **options):
        is_start = state == "STARTED"
        reach("store_start" if is_start else "store", task_id)
        stored = store_result(backend, task_id, result, state, *arguments, **options)
        reach("stored_start" if is_start else "stored", task_id)
        return stored

    return store_with_steps


Backend.store_result = add_steps(Backend.store_result)
