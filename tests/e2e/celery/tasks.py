"""An application with the default settings. Its tasks record each start in ``journal``.

TEST_STORE is its store, and TEST_CELERY_BUG names a bug to plant. As a script, it is a producer.
"""

import base64
import ctypes
import json
import os
import random
import signal
import sys
import time

from celery import Celery, chord, group, signals
from celery.exceptions import Reject
from celery.worker.control import control_command

from kvorum import Delete, Put, Unavailable
from kvorum._toolkit.task_queue import sweeper, tickets
from kvorum._toolkit.task_queue.consumer import Consumer
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.integrations.celery import backend, configure
from kvorum.integrations.celery.broker import dispatcher

app = Celery("tasks")
configure(app, os.environ["TEST_STORE"])
app.conf.update(worker_lost_wait=1)
if os.environ.get("TEST_NO_DELAYS"):
    tickets._vary = lambda _: 0
    sweeper.GRACE_SECONDS = 0
app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))


def record(*fields):
    with open("journal", "a") as journal:
        journal.write(f"{json.dumps(fields)}\n")


@app.task(bind=True)
def work(self, value, name, seconds=0):
    record("started", name, time.monotonic(), os.getpid(), self.request.hostname)
    time.sleep(seconds)
    return sum(value) if isinstance(value, list) else value + 1


@app.task(bind=True, default_retry_delay=0.1)
def fail(self, times):
    if self.request.retries < times:
        raise self.retry(exc=KeyError("missing"), max_retries=2)
    return self.request.retries


@app.task(bind=True, ignore_result=True)
def tick(self):
    record("ticked", self.request.due, self.request.mark)


@signals.before_task_publish.connect
def mark_message(headers, **_):
    headers["mark"] = os.urandom(8).hex()


@app.task
def make_noise(size):
    return base64.b85encode(os.urandom(size))[:size].decode()


@app.task
def repeat(text, times):
    return text * times


@app.task(bind=True)
def grow(self, text):
    raise self.retry(args=[text * 1000], countdown=0)


@app.task
def fan_out(text):
    while True:
        repeat.apply_async((text, 0), queue="other")


@app.task
def kill(name, victim, seconds=0):
    record("started", name, time.monotonic(), os.getpid(), "")
    if os.path.exists("released"):
        return
    time.sleep(seconds)
    if victim == "worker":
        os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def reject(times):
    record("rejected")
    with open("journal") as journal:
        if journal.read().count("rejected") < times:
            raise Reject(requeue=True)
    return times


@app.task
def hold(name):
    record("started", name, time.monotonic())
    while not os.path.exists("released"):
        time.sleep(0.05)
    return name


@app.task
def block(name, seconds):
    """Like a C library that gevent cannot patch."""
    record("started", name, time.monotonic())
    ctypes.CDLL(None).sleep(seconds)


if os.environ.get("TEST_NEW_RELEASE"):

    @app.task
    def added_later():
        return "new"


@control_command()
def break_connection(state):
    def fail():
        raise Unavailable("the test has broken the connection")

    state.consumer.connection.transport.post(fail)


def produce(batch, seconds):
    """Submit tasks of all shapes, and then wait for their results."""
    rng, pending, deadline = random.Random(batch), [], time.monotonic() + seconds
    while time.monotonic() < deadline:
        names = (f"{batch}/{len(pending)}.{part}" for part in range(9))

        def step(*value, names=names):
            return work.s(*value, next(names), rng.choice([0, 0, 0.02, 0.2]))

        signature, expected = rng.choice(
            [
                lambda: (step(1), 2),
                lambda: (step(1).set(countdown=1), 2),
                lambda: (step(1) | step() | step(), 4),
                lambda: (chord([step(n) for n in range(3)], step()), 6),
                lambda: (step(0) | group(step(), step() | step()) | step(), 5),
            ]
        )()
        try:
            result = signature.apply_async()
        except Exception as error:
            record("refused", batch, repr(error))
            result = None
        else:
            record("accepted", batch, result.id, expected)
        pending.append((result, expected))
        time.sleep(rng.uniform(0, 0.2))
    for result, expected in pending:
        assert result is None or result.get() == expected


match os.environ.get("TEST_CELERY_BUG"):
    case "claims are not returned":
        Ticket.put_back = lambda *_, **__: Put("lost", os.urandom(1))
        sweeper.move_back = lambda session, entries, **_: session.commit(
            *(Delete(entry.key) for entry in entries)
        )
    case "acknowledgments are late":
        settle = Consumer.settle
        Consumer.settle = lambda self, *arguments: (
            settle(self, *arguments) if random.random() < 0.8 else None
        )
    case "suspects are never alone":
        dispatcher._ATTEMPTS_ALONE = 0
    case "results do not wait":
        backend.storage.keep_trying = lambda attempt, *_, **__: attempt()

if __name__ == "__main__":
    produce(sys.argv[1], float(sys.argv[2]))
