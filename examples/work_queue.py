"""A work queue: add jobs from anywhere, and process them with any number of workers.

    python work_queue.py thumbnails put photos/1.jpg photos/2.jpg
    python work_queue.py thumbnails work ./thumbnail.sh

A worker runs the command once for each job. If the command fails or the worker's host dies,
another worker gets the job. After three attempts, the job is moved to a queue of failed jobs.
"""

import subprocess
import sys

from kvorum import Client, LeaseLost
from kvorum.recipes import Queue

MAX_ATTEMPTS = 3


def run_worker(queue: Queue, failed: Queue, command: list[str]) -> None:
    while True:
        try:
            with queue.take() as job:  # waits for a job
                if job.attempt > MAX_ATTEMPTS:
                    failed.put(job.value)
                else:
                    subprocess.run([*command, job.text], check=True)
        except (subprocess.CalledProcessError, LeaseLost) as error:  # the job will run again
            print(error, file=sys.stderr)


with Client() as db:
    match sys.argv[1:]:
        case [name, "put", *jobs] if jobs:
            Queue(db, f"queue/{name}").put_many(jobs)
        case [name, "work", *command] if command:
            run_worker(Queue(db, f"queue/{name}"), Queue(db, f"failed/{name}"), command)
        case _:
            sys.exit(__doc__)
