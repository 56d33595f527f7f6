"""The job store: its start, also before the cluster's, and changes to its jobs."""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler import events
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError

from kvorum import Delete, Error, Get, InvalidRequest
from kvorum._toolkit.deletion import plan_deletion
from kvorum._toolkit.lowlevel import FORMAT_KEY, Scan, refuse_if_later, run
from kvorum._toolkit.space import Level
from kvorum._toolkit.startup import (
    OUTAGE_ERRORS,
    RETRY_SECONDS,
    get_log_level,
    get_startup_timeout,
)
from kvorum.client import CommitResult
from kvorum.integrations._scheduler_utils import UrlOrClient, connect_with_prefix
from kvorum.integrations.apscheduler.changes import JobChange, make_job_key
from kvorum.integrations.apscheduler.claims import ClaimedJobTrigger, RunClaimer
from kvorum.integrations.apscheduler.serialization import (
    STORED_JOBS,
    JobSerializer,
    get_due_timestamp,
)

_JOB_ENDED_EVENTS = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED
_RETRY_MESSAGE = "cannot store or run jobs yet, will keep trying: %s"


class KvorumJobStore(BaseJobStore):  # type: ignore[misc]
    """Store jobs as JSON at `url`, which can also be a client. Without it, the environment
    variables apply, as for ``Client()``. The keys are under ``apscheduler/``, after any prefix of
    the client or URL. In APScheduler's configuration, this store is
    ``{"type": "kvorum", "allow": ["tasks"]}``. The client can be blocking or async, such as the one
    from ``embed.join_async``.

    `allow` lists the modules, or references such as ``myapp.reports:Report.build``, that jobs may
    call. Allowing a module allows the functions defined at its top level, including private ones,
    but nothing that it imports. The store imports no other modules.

    Jobs run at most once, unless their ID matches a pattern in `at_least_once`. The claims of a
    scheduler that dies expire after `ttl` seconds.

    ``add_job`` rejects the following, or ``start`` does if the scheduler has not started yet:

    - Arguments that are not plain JSON values, with TypeError. That includes enums, subclasses of
      JSON's types, dictionary keys that are not strings, and the instance of a bound method.
    - A function that cannot be found under its own name, such as a lambda or a ``partial``.
    - Custom triggers. All of APScheduler's own triggers work, including jitter.
    - A time zone with neither a name nor a fixed offset, except for dates and intervals. In a
      container whose /etc/localtime is a copy of a zone with daylight saving time, set TZ or pass
      ``timezone=``.

    A scheduler logs and skips a job that is invalid, or whose function or executor it lacks. The
    job stays in the store, because other schedulers may run newer code. An ``AndTrigger`` whose
    parts have no common time, which would hang APScheduler, is also logged and skipped. Custom
    executors work if they report the end of a run with ``_run_job_success``.
    """

    def __init__(
        self,
        url: UrlOrClient = "",
        *,
        allow: Sequence[str],
        at_least_once: Sequence[str] = (),
        ttl: int = 10,
    ) -> None:
        if not all(isinstance(argument, list | tuple) for argument in (allow, at_least_once)):
            raise TypeError("allow and at_least_once must be lists of strings")
        self._url, self._allow, self._at_least_once, self._ttl = url, allow, at_least_once, int(ttl)

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._conflicting_job = None
        self._db = connect_with_prefix(self._url, "apscheduler/")
        self._serializer = JobSerializer(scheduler, alias, self._allow, self._logger)
        self._claims = RunClaimer(
            self._db,
            scheduler,
            alias,
            serializer=self._serializer,
            at_least_once=self._at_least_once,
            ttl=self._ttl,
            logger=self._logger,
        )
        self._unstored_jobs: list[JobChange] = []
        self._is_start_deferred = False
        self._start_lock, self._stopped = threading.Lock(), threading.Event()
        self._pid = os.getpid()
        with self._starting():
            self._probe_cluster()
            self._claims.connect()
        scheduler.add_listener(self._claims.on_job_ended, _JOB_ENDED_EVENTS)
        threading.Thread(
            target=self._maintain, args=(self._stopped,), name="kvorum-jobs", daemon=True
        ).start()

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Surround a step of the scheduler's start. If that fails, nobody calls `shutdown`."""
        try:
            yield
        except OUTAGE_ERRORS as error:
            self._logger.warning(_RETRY_MESSAGE, error)
            self._is_start_deferred = True
        except BaseException:
            self._close()
            raise

    def _probe_cluster(self) -> None:
        with self._claims.outages.measure():
            self._db.with_options(timeout=get_startup_timeout(self._url)).get("jobs/")

    def _maintain(self, stopped: threading.Event) -> None:
        """Do in a thread what must also happen while the scheduler is paused or idle."""
        last_error: Exception | None = None
        while not stopped.wait(RETRY_SECONDS):
            try:
                if self._is_start_deferred:
                    self._probe_cluster()  # without the lock, which the application's calls need
                    self._finish_start()
                self._claims.compare_with_store()
                last_error = None
            except Exception as error:
                if type(error) is not type(last_error) and not stopped.is_set():
                    self._logger.log(get_log_level(error), _RETRY_MESSAGE, error)
                last_error = error

    @property
    def _is_waiting_for_cluster(self) -> bool:
        return self._is_start_deferred and self._pid == os.getpid()  # forks leave it to the parent

    def _finish_start(self) -> None:
        """Do what `start` has deferred, or raise the client's error. Every call begins with this,
        so that an initial job cannot overwrite a later change."""
        if not self._is_waiting_for_cluster:
            return
        with self._start_lock:
            if not self._claims.is_connected:
                self._claims.connect()
            while self._unstored_jobs:
                initial = self._unstored_jobs[0]
                try:
                    initial.commit(self._db, Level.RESERVE)
                except (ConflictingIdError, InvalidRequest) as error:
                    self._logger.error("cannot add job %r: %s", initial.job.id, error)
                del self._unstored_jobs[0]
            self._is_start_deferred = False

    @contextmanager
    def _use_store(self) -> Iterator[None]:
        """Surround a call of the application. APScheduler starts no run until it has ended."""
        with self._claims.outages.measure():
            self._finish_start()
            yield

    def _read(self, *reads: Get) -> CommitResult:
        """Raises InvalidRequest if a later release has taken over the jobs."""
        return refuse_if_later(self._db.commit(*reads, when=FORMAT_KEY.missing), STORED_JOBS)

    def _delete(self, *deletes: Delete, reads: Sequence[Get] = ()) -> CommitResult:
        with self._use_store():
            result = run(self._db, plan_deletion, deletes, [FORMAT_KEY.missing], reads)
        return refuse_if_later(result, STORED_JOBS)

    def _add_initial_job(self, job: Any, *, replace_existing: bool) -> None:
        with self._claims.outages.measure(), self._start_lock, self._starting():
            change = JobChange(job, self._serializer, may_add=True, may_replace=replace_existing)
            self._unstored_jobs.append(change)
            if not self._is_start_deferred:
                change.commit(self._db, Level.RESERVE)  # this scheduler may be needed to free space
                self._unstored_jobs.clear()

    def shutdown(self) -> None:
        if self._scheduler:
            try:
                self._finish_work()
            finally:
                self._close()

    def _finish_work(self) -> None:
        if self._is_waiting_for_cluster and self._unstored_jobs:
            try:
                self._probe_cluster()
                self._finish_start()
            except Error as error:
                ids = [initial.job.id for initial in self._unstored_jobs]
                self._logger.error("shutting down before the jobs %s were stored: %s", ids, error)
        if self._claims.is_connected:
            with suppress(Error):
                self._claims.release_ended_runs()

    def _close(self) -> None:
        self._stopped.set()
        self._scheduler.remove_listener(self._claims.on_job_ended)
        self._db.close()

    def lookup_job(self, job_id: str) -> Any:
        key = make_job_key(job_id)
        with self._use_store():
            entry = self._read(Get(key)).found.get(key)
        return entry and self._serializer.deserialize(entry)

    def get_all_jobs(self) -> list[Any]:
        with self._use_store():
            self._read()
            entries = list(self._db.range(prefix="jobs/"))
        jobs = filter(None, map(self._serializer.deserialize, entries))
        return sorted(jobs, key=get_due_timestamp)

    def add_job(self, job: Any) -> None:
        for pending, _, replace_existing in self._scheduler._pending_jobs:
            if pending is job:  # the scheduler is starting
                self._add_initial_job(job, replace_existing=replace_existing)
                return
        change = JobChange(job, self._serializer, may_add=True, may_replace=False)
        try:
            with self._use_store():
                change.commit(self._db)
        except ConflictingIdError:
            self._conflicting_job = job  # with replace_existing, update_job follows
            raise

    def update_job(self, job: Any) -> None:
        if not isinstance(job.trigger, ClaimedJobTrigger):  # the claim has already advanced it
            may_add, self._conflicting_job = job is self._conflicting_job, None
            change = JobChange(job, self._serializer, may_add=may_add, may_replace=True)
            with self._use_store():
                change.commit(self._db)
        elif not job.trigger.next_time:
            removed = events.JobEvent(events.EVENT_JOB_REMOVED, job.id, self._alias)
            self._scheduler._dispatch_event(removed)

    def remove_job(self, job_id: str) -> None:
        key, runs = make_job_key(job_id), make_job_key(job_id, "runs") + "/"
        if not self._delete(
            Delete(key), Delete(prefix=runs), reads=(Get(key), Scan(runs, 1))
        ).found:
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._delete(Delete(prefix="jobs/"), Delete(prefix="runs/"))

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Claim the jobs that are due, and return those that this scheduler got."""
        return [] if self._is_start_deferred else self._claims.claim_due_jobs(now)

    def get_next_run_time(self) -> Any:
        if self._is_start_deferred:
            return datetime.now(UTC) + timedelta(seconds=RETRY_SECONDS)
        return self._claims.get_next_run_time()
