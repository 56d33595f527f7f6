"""More tasks for the application in `tasks`, and queues that its settings cannot express."""

import os
import threading
import time

from celery import Celery, chord, group
from kombu import Exchange, Queue
from kombu.common import Broadcast


def add_queues(app: Celery) -> None:
    topic = Exchange("topic", type="topic")
    temporary = Queue("temporary", topic, routing_key="a.#", auto_delete=True)
    app.conf.task_queues = [Queue("celery"), Broadcast("all"), temporary]


def add_tasks(app: Celery) -> None:
    repeat = app.tasks["tasks.repeat"]

    @app.task(name="tasks.spread", time_limit=60)
    def spread(count, size):
        """Send a fan-out from a thread, and then a chord."""
        children = group(repeat.si("x" * size, 0) for _ in range(count))
        thread = threading.Thread(target=children.delay)
        thread.start()
        thread.join()
        return chord(repeat.si("x" * size, 0) for _ in range(count))(repeat.s(1)).id

    @app.task(name="tasks.touch", ignore_result=True)
    def touch(name):
        open(name, "w").close()

    @app.task(name="tasks.wait_for_file", ignore_result=True)
    def wait_for_file(name):
        open("waiting", "w").close()
        while not os.path.exists(name):
            time.sleep(0.05)
