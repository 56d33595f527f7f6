"""A job store that many APScheduler 3 schedulers share. See docs/integrations/apscheduler.md.

There is no leader. A scheduler claims each run in a transaction, and a watch wakes all schedulers
when a job changes. `KvorumJobStore` describes the arguments and what a job may contain.

Runs
    A scheduler claims a run only if its executor has a free worker, so one whose workers hang
    leaves new runs to the others. It claims a backlog of runs together, so one failure can lose or
    repeat many runs. Each scheduler uses its own clock, so a clock that is ahead starts jobs early,
    but never twice.

    ``max_instances`` counts the runs on all schedulers, except at-most-once runs whose claim has
    expired. ``misfire_grace_time`` and ``coalesce`` also apply to a run that waits at this limit.
    Only one scheduler reports a skipped run as missed.

    An at-least-once run stays in the store until its function returns or raises an exception, and
    is repeated however late that is. A run that is cancelled or interrupted by Ctrl-C is repeated,
    too. Pausing the job does not cancel a repetition, but removing it does, which is how you stop a
    job that crashes every scheduler.

Changes
    If the trigger is the same, ``replace_existing=True`` replaces everything except the next run
    time, so use ``pause_job`` instead of ``next_run_time=None``. The comparison ignores a
    ``start_date`` that seems to come from the clock, as the defaults do: a time with microseconds,
    or a date within a day of today.

    ``modify_job`` writes only the fields that you change. No change moves a job back to a run time
    that was already claimed. A job is deleted after its last run, so adding it again creates a new
    job.

    A change that has returned or raised an error never takes effect later, unless the error is
    OutcomeUnknown. After a lost response, the store writes its key ``fence`` to stop the request.

Starting before the cluster
    If no server responds within the client's timeout, ``start`` logs a warning and returns. For a
    client from ``embed`` that is not ready, it waits two seconds. It raises other errors, such as a
    wrong password or an invalid job.

    Jobs that were added before ``start`` are stored when the cluster responds, even if the
    scheduler is paused. Runs that became due in the meantime are treated as after a failover. If a
    job is rejected then, the error is logged. If the process stops first, ``shutdown`` logs the IDs
    of the jobs that were not stored. A one-time job that several schedulers add this way can run
    once for each, because one may run and delete it before the next stores it.

The store claims a run inside ``get_due_jobs``, the only call before a job starts (`claims`). The
scheduler gets a copy of the job with fixed run times, so its own ``update_job`` afterwards writes
nothing. This relies on a few private names of APScheduler 3, which is not a dependency.
"""

from kvorum.integrations.apscheduler.job_store import KvorumJobStore

__all__ = ["KvorumJobStore"]
