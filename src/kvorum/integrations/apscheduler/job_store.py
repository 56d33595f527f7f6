"""The job store: its start, also before the cluster's, and changes to its jobs."""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from urllib.parse import quote
from uuid import uuid4

from apscheduler import events
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError

from kvorum import Delete, Error, Get, InvalidRequest, Key, Put, Transaction
from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat, refuse_if_later
from kvorum._toolkit.startup import (
    OUTAGE_ERRORS,
    RETRY_SECONDS,
    get_log_level,
    get_startup_timeout,
)
from kvorum.client import CommitResult, TxnOp
from kvorum.integrations._scheduler_utils import UrlOrClient, connect_with_prefix
from kvorum.integrations.apscheduler.claims import ClaimedJobTrigger, RunClaimer
from kvorum.integrations.apscheduler.serialization import (
    NEXT_RUN_TIME,
    STORED_JOBS,
    JobSerializer,
    StoredJob,
    get_due_timestamp,
    is_same_trigger,
    to_json,
)

_JOB_ENDED_EVENTS = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED


class _InitialJob(NamedTuple):
    """A job that was added before the scheduler started."""

    job: Any
    state: dict[str, Any]
    replace_existing: bool
    marker: Key
    """Written with the job. If the response is lost, the job may have had its only run before the
    retry, which must not add it again."""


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
        self._unstored_jobs: list[_InitialJob] = []
        self._is_start_deferred = False
        self._start_lock, self._stopped = threading.Lock(), threading.Event()
        self._pid = os.getpid()
        try:
            self._probe_cluster()
            self._claims.connect()
        except OUTAGE_ERRORS as error:
            self._defer_start(error)
        scheduler.add_listener(self._claims.on_job_ended, _JOB_ENDED_EVENTS)

    def _probe_cluster(self) -> None:
        with self._claims.outages.measure():
            self._db.with_options(timeout=get_startup_timeout(self._url)).get("jobs/")

    def _defer_start(self, error: Exception) -> None:
        """Continue in a thread, because the scheduler may be paused, or run in an event loop."""
        self._logger.warning("cannot store or run jobs yet, will keep trying: %s", error)
        self._is_start_deferred = True
        threading.Thread(
            target=self._retry_start, args=(self._stopped, error), name="kvorum-jobs", daemon=True
        ).start()

    def _retry_start(self, stopped: threading.Event, last_error: Exception) -> None:
        while not stopped.wait(RETRY_SECONDS) and self._is_waiting_for_cluster:
            try:
                self._probe_cluster()  # without the lock, which the application's calls need
                self._finish_start()
            except Exception as error:
                if type(error) is not type(last_error) and not stopped.is_set():
                    message = "cannot store or run jobs yet, will keep trying: %s"
                    self._logger.log(get_log_level(error), message, error)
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
                    self._store_initial_job(initial)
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

    def _commit(self, *ops: TxnOp) -> CommitResult:
        """Raises InvalidRequest if a later release has taken over the jobs."""
        return refuse_if_later(self._db.commit(*ops, when=FORMAT_KEY.missing), STORED_JOBS)

    def _create(self, absent: Sequence[Key], *ops: TxnOp) -> CommitResult:
        """Like `_commit`, but only if these keys are missing. Otherwise, read them."""
        keys = *absent, FORMAT_KEY
        when, reads = [key.missing for key in keys], [Get(key) for key in keys]
        result = self._db.commit(*ops, when=when, otherwise=reads)
        if FORMAT_KEY in result.found:
            raise LaterFormat.of(STORED_JOBS)
        return result

    def _add_initial_job(self, job: Any, *, replace_existing: bool) -> None:
        marker = Key(f"added/{uuid4().hex}")
        initial = _InitialJob(job, self._serializer.serialize(job), replace_existing, marker)
        with self._claims.outages.measure(), self._start_lock:
            if not self._is_start_deferred:
                try:
                    self._store_initial_job(initial)
                except OUTAGE_ERRORS as error:
                    self._defer_start(error)
            if self._is_start_deferred:
                self._unstored_jobs.append(initial)

    def _store_initial_job(self, initial: _InitialJob) -> None:
        job, state, replace_existing, marker = initial
        key = _make_job_key(job.id)
        result = self._create([key, marker], Put(key, to_json(state)), Put(marker, ""))
        if result or marker in result.found:
            with suppress(Error):  # a leftover marker has no effect
                self._db.commit(Delete(marker), retry=True)
        elif replace_existing:
            self._conflicting_job = job
            self._db.transact(self._merge_job_update, job, state)
        else:
            raise ConflictingIdError(job.id)

    def shutdown(self) -> None:
        if not self._scheduler:
            return
        self._stopped.set()
        self._scheduler.remove_listener(self._claims.on_job_ended)
        if self._is_waiting_for_cluster and self._unstored_jobs:
            try:
                self._probe_cluster()
                self._finish_start()
            except (Error, JobLookupError) as error:
                ids = [initial.job.id for initial in self._unstored_jobs]
                self._logger.error("shutting down before the jobs %s were stored: %s", ids, error)
        if self._claims.is_connected:
            with suppress(Error):
                self._claims.release_ended_runs()
        self._db.close()

    def lookup_job(self, job_id: str) -> Any:
        key = _make_job_key(job_id)
        with self._use_store():
            entry = self._commit(Get(key)).found.get(key)
        return entry and self._serializer.deserialize(entry)

    def get_all_jobs(self) -> list[Any]:
        with self._use_store():
            self._commit()
            entries = list(self._db.range(prefix="jobs/"))
        jobs = filter(None, map(self._serializer.deserialize, entries))
        return sorted(jobs, key=get_due_timestamp)

    def add_job(self, job: Any) -> None:
        for pending, _, replace_existing in self._scheduler._pending_jobs:
            if pending is job:  # the scheduler is starting
                self._add_initial_job(job, replace_existing=replace_existing)
                return
        key, state = _make_job_key(job.id), self._serializer.serialize(job)
        with self._use_store():
            is_added = self._create([key], Put(key, to_json(state)))
        if not is_added:
            self._conflicting_job = job  # with replace_existing, update_job follows
            raise ConflictingIdError(job.id)

    def update_job(self, job: Any) -> None:
        if not isinstance(job.trigger, ClaimedJobTrigger):  # the claim has already advanced it
            state = self._serializer.serialize(job)
            with self._use_store():
                self._db.transact(self._merge_job_update, job, state)
        elif not job.trigger.next_time:
            removed = events.JobEvent(events.EVENT_JOB_REMOVED, job.id, self._alias)
            self._scheduler._dispatch_event(removed)

    def _merge_job_update(self, tx: Transaction, job: Any, new: dict[str, Any]) -> None:
        if tx.get(FORMAT_KEY):
            raise LaterFormat.of(STORED_JOBS)
        if not (entry := tx.get(_make_job_key(job.id))):
            raise JobLookupError(job.id)
        if current := self._serializer.deserialize(entry):
            old = current.stored
            if isinstance(job, StoredJob):  # modify_job: write only what it changed
                new = {name: new[name] for name in new if new[name] != job.stored.get(name)}
            elif job is self._conflicting_job and is_same_trigger(new["trigger"], old["trigger"]):
                new = new | {"trigger": old["trigger"], NEXT_RUN_TIME: old[NEXT_RUN_TIME]}
            new, last = old | new, current.last
            if (
                new[NEXT_RUN_TIME] != old[NEXT_RUN_TIME]
                and last
                and get_due_timestamp(job) <= last.timestamp()
            ):
                # The job was claimed meanwhile.
                new[NEXT_RUN_TIME] = job.trigger.get_next_fire_time(last, last)
        tx.put(entry.key, to_json(new))

    def remove_job(self, job_id: str) -> None:
        ops = Delete(_make_job_key(job_id)), Delete(prefix=_make_job_key(job_id, "runs") + "/")
        with self._use_store():
            deleted = self._commit(*ops).deleted
        if not deleted:
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        with self._use_store():
            self._commit(Delete(prefix="jobs/"), Delete(prefix="runs/"))

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Claim the jobs that are due, and return those that this scheduler got."""
        return [] if self._is_start_deferred else self._claims.claim_due_jobs(now)

    def get_next_run_time(self) -> Any:
        if self._is_start_deferred:
            return datetime.now(UTC) + timedelta(seconds=RETRY_SECONDS)
        return self._claims.get_next_run_time()


def _make_job_key(job_id: str, kind: str = "jobs") -> Key:
    return Key(f"{kind}/{quote(job_id, safe='')}")
