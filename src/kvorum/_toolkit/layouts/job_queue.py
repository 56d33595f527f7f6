"""The keys below the name of a `Queue`.

- ``jobs/POSITION``: the jobs, in order. The position of a new job is its ID. After a failure, it is
  ``REVISION_ID.ATTEMPTS``. A worker writes the key again before it starts, so a free job with a
  later version was interrupted.
- ``waiting/REVISION-LEASE``: the workers that look for a job. Only the first watches the queue.
- ``taken/POSITION``: marks a job that a worker has, with the worker's lease.
- ``jobs-delayed/SECONDS/POSITION``: a job that waits for its next attempt.
- ``timers/SECONDS/POSITION``: expires when that job is due, so no clocks have to agree. Jobs with
  the same delay are due in order, so workers only look at the first few of each.
- ``failed/ID``: a job without any attempts left.
- ``fence``: stops a producer's late request (see `once`), and expires.
- ``format``: see `kvorum.client.format_marker`.

The values of ``fence`` and of the workers' keys are `descriptions`.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum._toolkit.keys import LEASE_ID, REVISION, Folder
from kvorum.client import Entry, Key
from kvorum.client.format_marker import FORMAT_KEY

_ID: Final = f"{REVISION}-[0-9a-f]{{16}}-[0-9a-f]{{8}}"
_POSITION: Final = rf"(?:{_ID}|(?:{REVISION}|{_ID})(?:\+[0-9a-f]+)?_{_ID}\.[0-9]+i?)"
_RUN_DIGITS: Final = 8


class QueueKeys:
    def __init__(self, name: str) -> None:
        self.name = name
        self.jobs = Folder(f"{name}/jobs/", _POSITION)
        self.waiting = Folder(f"{name}/waiting/", f"{REVISION}-{LEASE_ID}")
        self.taken = Folder(f"{name}/taken/", _POSITION)
        self.delayed = Folder(f"{name}/jobs-delayed/", f"[0-9]+/{_POSITION}")
        self.timers = Folder(f"{name}/timers/", self.delayed.shape)
        self.failed = Folder(f"{name}/failed/", _ID)
        self.job_folders = self.jobs, self.delayed, self.failed
        self.fence = f"{name}/fence"
        self.format = Key(f"{name}/{FORMAT_KEY}")

    def get_marker(self, job: str) -> str:
        return self.taken.prefix + self.jobs.get_leaf(job)

    def get_timer(self, delayed_job: str) -> str:
        return self.timers.prefix + self.delayed.get_leaf(delayed_job)


def get_run(job: str) -> str:
    """Return a prefix that the jobs of billions of revisions share, unlike nested names."""
    return job[: job.rindex("/") + 1 + _RUN_DIGITS]


class Position(NamedTuple):
    """What the key of a job says. Jobs are sorted by ``order``."""

    order: str
    id: str
    attempts: int
    was_interrupted: bool
    """Before the job got this key."""

    @classmethod
    def parse(cls, job: Entry[Any]) -> Position:
        order, _, rest = job.key.rpartition("/")[2].rpartition("_")
        id, _, attempts = rest.partition(".")
        # Version 1 is the job as it was added. Each worker that takes it writes it once more.
        total = int(attempts.removesuffix("i") or 0) + job.version - 1
        return cls(order or id, id, total, attempts.endswith("i"))

    def format(self) -> str:
        return f"{self.order}_{self.id}.{self.attempts}{'i' if self.was_interrupted else ''}"

    def format_at(self, revision: int) -> str:
        """Return the position after all jobs that were added before this revision."""
        return self._replace(order=f"{revision:016x}").format()
