"""An application that uses the recipes and Celery, and records what it does in ``journal``.

Both releases run this file, so it uses only documented names. As a script, it works until SIGTERM.
With the argument ``results``, it prints the results of the tasks that are named on its input.
"""

import itertools
import json
import os
import random
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress

from celery import Celery, chord

from kvorum import OutcomeUnknown, RateLimited, Unavailable, WaitTimeout, embed
from kvorum.integrations.celery import configure
from kvorum.recipes import Counter, Partitions, Queue, RateLimiter, ReadWriteLock, Semaphore

SETTINGS = json.loads(os.environ["TEST_SETTINGS"])
PROCESS = SETTINGS["process"]

db = embed.join(**SETTINGS["join"]) if SETTINGS["join"] else embed.local("data", timeout=60)
app = Celery("shop")
configure(app, db)
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, kvorum_ttl=10)
app.conf.beat_schedule = {
    "tick": {"task": "shop.tick", "schedule": 1, "options": {"at_least_once": True}}
}

names = (f"{PROCESS}/{number}" for number in itertools.count())
stopping = threading.Event()


def record(kind, name, value=None):
    with open("journal", "a") as journal:
        journal.write(f"{json.dumps([kind, PROCESS, name, value])}\n")


@app.task(name="shop.add")
def add(value, name, step):
    record("ran", name, step)
    time.sleep(0.1)
    return sum(value) if isinstance(value, list) else value + 1


@app.task(name="shop.tick", bind=True, ignore_result=True)
def tick(self):
    record("ticked", self.request.due)


def send_task(rng):
    """A task with a long countdown is still held by a worker when that worker is replaced."""
    name = next(names)
    signature, steps, result = rng.choice(
        [
            (add.s(1, name, 0), 1, 2),
            (add.s(1, name, 0).set(countdown=8), 1, 2),
            (add.s(1, name, 0) | add.s(name, 1).set(countdown=2), 2, 3),
            (chord([add.s(1, name, 0), add.s(2, name, 1).set(countdown=2)], add.s(name, 2)), 3, 5),
        ]
    )
    record("sent", name, [signature.apply_async().id, steps, result])


def put_job(rng):
    name, attempts = next(names), rng.choice([1, 1, 2])
    Queue(db, "jobs").put(json.dumps([name, attempts]))
    record("queued", name, attempts)


def take_job(_):
    with suppress(WaitTimeout, ZeroDivisionError), Queue(db, "jobs").take(timeout=1) as job:
        name, attempts = json.loads(job.text)
        record("took", name, job.attempt)
        time.sleep(0.1)
        if job.attempt < attempts:
            raise ZeroDivisionError


def count(_):
    record("counted", "", Counter(db, "counter").add())


def call_limited(_):
    started_at = time.time()
    with suppress(RateLimited):
        RateLimiter(db, "limiter", limit=2, per=1).wait(timeout=0)
        record("allowed", "", [started_at, time.time()])


def occupy(name, weight=1):
    started_at = time.monotonic()
    time.sleep(0.3)
    record("held", name, [started_at, time.monotonic(), weight])


def hold_lock(_):
    with db.lock("lock"):
        occupy("lock")


def hold_permit(_):
    with Semaphore(db, "semaphore", 2).take():
        occupy("semaphore")


def read_or_write(rng):
    """A writer counts as much as the readers of all three hosts."""
    lock = ReadWriteLock(db, "document")
    claim, weight = rng.choice([(lock.read, 1), (lock.write, 3)])
    with claim():
        occupy("document", weight)


def work_on_partitions(_):
    with Partitions(db, "partitions", count=3).join() as assignment:
        while not stopping.is_set():
            for partition in assignment.rebalance():
                occupy(f"partition {partition.number}")


def report(lead):
    for due in lead.every(1):
        record("reported", due.isoformat())


def repeat(action):
    rng = random.Random(f"{SETTINGS['seed']} {PROCESS} {action.__name__}")
    while not stopping.wait(rng.uniform(0, 0.2 if action is take_job else 1)):
        if action in (send_task, put_job) and os.path.exists("closed"):
            record("closed", action.__name__)
            return
        try:
            action(rng)
        except (OutcomeUnknown, Unavailable, WaitTimeout) as error:  # a member was restarting
            record("interrupted", action.__name__, repr(error))
        except Exception:
            record("failed", action.__name__, traceback.format_exc())


def serve():
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    db.run_as_leader("reports", report)
    actions = [send_task, put_job, take_job, count, call_limited]
    actions += [hold_lock, hold_permit, read_or_write, work_on_partitions]
    threads = [threading.Thread(target=repeat, args=[action]) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    if sys.argv[1:] == ["results"]:
        print(json.dumps({id: app.AsyncResult(id).get(timeout=60) for id in json.load(sys.stdin)}))
    else:
        serve()
    db.close()
