"""The recipe `Queue`. Each job has a different text."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from typing import Any, NamedTuple
from unittest.mock import patch

from harness.faults import ANY, Bug, Call, Feature, Model, Scenario, me, other, resolve
from kvorum import InvalidRequest, LeaseLost, OutcomeUnknown, WaitTimeout, recipes
from kvorum.recipes import AsyncQueue, Queue

MAY_COST_AN_ATTEMPT = "killed", "outage", "denied", "space", "quota", "leases-end", "restored"
"""Faults after which a worker cannot give back a job that it has not started."""
MAY_OUTLAST_A_LEASE = "time", "slow"

log = logging.getLogger("kvorum.client")


class Job(NamedTuple):
    text: str
    attempts: int | None = 0
    """None after a restore, which the harness simulates by writing the keys again."""
    worker: str = ""
    """Who has taken it last, and can still finish it."""
    is_claimed: bool = False
    is_in_order: bool = True
    """False if it may have been delayed, or been passed over while somebody had it."""
    is_last_attempt: bool = False
    has_failed: bool = False

    def attempt(self, more: int = 1) -> Job:
        attempts = None if self.attempts is None else self.attempts + more
        return self._replace(attempts=attempts, is_in_order=False)


Jobs = tuple[Job, ...]
Outcomes = Iterator[tuple[Jobs, Any]]


def swap(jobs: Jobs, old: Job, *new: Job) -> Jobs:
    index = jobs.index(old)
    return (*jobs[:index], *new, *jobs[index + 1 :])


def list_candidates(jobs: Jobs) -> list[Job]:
    free = [job for job in jobs if not (job.is_claimed or job.has_failed)]
    return [job for job in free if job.is_in_order][:1] + [j for j in free if not j.is_in_order]


def list_extra_attempts(call: Call) -> tuple[int, ...]:
    is_charged = any(part in call.fault for part in (*MAY_COST_AN_ATTEMPT, *MAY_OUTLAST_A_LEASE))
    return (0, 1) if is_charged else (0,)


class QueueModel(Model):
    initial: Jobs = ()

    def put(self, jobs: Jobs, call: Call, text: str) -> Outcomes:
        yield (*jobs, Job(text)), ANY
        if call.fault:  # its position is that of the start of the call
            yield (*jobs, Job(text, is_in_order=False)), ANY

    def put_many(self, jobs: Jobs, call: Call, *texts: str) -> Outcomes:
        for is_in_order in {True, not call.fault}:
            yield (*jobs, *(Job(text, is_in_order=is_in_order) for text in texts)), len(texts)

    def count(self, jobs: Jobs, call: Call) -> Outcomes:
        yield jobs, sum(not job.has_failed for job in jobs)

    def failed(self, jobs: Jobs, call: Call) -> Outcomes:
        yield jobs, sorted(job.text for job in jobs if job.has_failed)

    def requeue(self, jobs: Jobs, call: Call, text: str) -> Outcomes:
        failed = [job for job in jobs if job.has_failed and job.text == text]
        for job in failed:
            yield (*swap(jobs, job), Job(text)), True
        if not failed:
            yield jobs, False

    def page(self, jobs: Jobs, call: Call) -> Outcomes:
        """A page takes several reads."""
        yield jobs, ANY if "restored" in call.fault else sorted(job.text for job in jobs)

    def delete(self, jobs: Jobs, call: Call, text: str) -> Outcomes:
        found = [job for job in jobs if job.text == text]
        for job in found:
            yield (jobs, InvalidRequest) if job.is_claimed else (swap(jobs, job), True)
        if not found:
            yield jobs, False

    def take(self, jobs: Jobs, call: Call, max_attempts: int | None = None) -> Outcomes:
        for job in list_candidates(jobs):
            for extra in list_extra_attempts(call):
                taken = job.attempt(1 + extra)._replace(
                    worker=call.who, is_claimed=True, is_last_attempt=bool(max_attempts)
                )
                yield swap(jobs, job, taken), (job.text, taken.attempts or ANY)
        if not list_candidates(jobs) and ("restored" in call.fault or call.who != "me"):
            yield jobs, WaitTimeout  # a restore has removed the job

    def finish(self, jobs: Jobs, call: Call) -> Outcomes:
        own = [job for job in jobs if job.worker == call.who]
        for job in own:
            yield swap(jobs, job), job.text
            if not job.is_claimed or job.attempts is None or 1 in list_extra_attempts(call):
                yield swap(jobs, job, job._replace(worker="", is_claimed=False)), LeaseLost
        if not any(job.is_claimed for job in own):
            yield jobs, None
            yield jobs, LeaseLost

    def fail(self, jobs: Jobs, call: Call) -> Outcomes:
        own = [job for job in jobs if job.worker == call.who]
        for job in own:
            free = job._replace(worker="", is_claimed=False)
            yield swap(jobs, job, free._replace(has_failed=job.is_last_attempt)), None
            if not job.is_claimed or "leases-end" in call.fault:  # it counts as interrupted
                yield swap(jobs, job, free), None
        if not own:
            yield jobs, None

    def work(self, jobs: Jobs, call: Call) -> Outcomes:
        for taken, result in self.take(jobs, call):
            if result is WaitTimeout:
                yield taken, result
                continue
            for after, outcome in self.finish(taken, call):
                yield after, outcome if outcome is LeaseLost else result

    def try_work(self, jobs: Jobs, call: Call) -> Outcomes:
        yield from self.work(jobs, call)
        if not any(job.is_in_order for job in list_candidates(jobs)):
            yield jobs, WaitTimeout

    def drain(self, jobs: Jobs, call: Call) -> Outcomes:
        yield (), sorted((job.text, job.has_failed) for job in jobs)

    def refused(self, jobs: Jobs, call: Call) -> Iterator[Jobs]:
        yield jobs
        for job in jobs:
            if call.name in ("finish", "fail") and job.worker == call.who:  # it has left the block
                yield swap(jobs, job, job._replace(worker="", is_claimed=False))
        if call.name in ("take", "work", "try_work"):
            extras = list_extra_attempts(call) if call.name == "take" else (0, 1)
            for job in list_candidates(jobs):
                yield from (swap(jobs, job, job.attempt(extra)) for extra in extras)

    def abandoned(self, jobs: Jobs, call: Call) -> Iterator[Jobs]:
        yield from self.refused(jobs, call)
        if call.name != "take":
            yield from super().abandoned(jobs, call)

    def lease_ended(self, jobs: Jobs, who: str, keys: tuple[str, ...]) -> Iterator[Jobs]:
        yield jobs
        if any("/taken/" in key for key in keys):
            yield tuple(j._replace(is_claimed=False) if j.worker == who else j for j in jobs)

    def restored(self, jobs: Jobs, backup: Jobs) -> Iterator[Jobs]:
        yield tuple(j._replace(attempts=None, is_in_order=False, is_claimed=False) for j in backup)


WARM = me.put("x"), me.work(), me.put("y"), me.work()
"""After these, a process adds and takes its next job without reading first."""
REJECTED = other.put("a"), other.take(1), other.fail(), other.failed(), me.failed()
TRAP = other.try_work(), other.count(), other.try_work()


class Queues(Feature):
    model = QueueModel()
    role = ("mail/",)
    classes = (Queue, AsyncQueue, recipes.Claim, recipes.Job, recipes.Partition)
    covered = {"list": "page"}
    exempt = dict.fromkeys(("heartbeat", "json"), "sends no request")
    scenarios = (
        Scenario("first put", me.put("a"), rival=[other.try_work()], after=[me.put("b"), *TRAP]),
        Scenario(
            "next put",
            me.put("b"),
            before=[me.put("a")],
            rival=[other.put("c"), other.work(), other.work()],
            after=[other.count()],
            behind=[me.put("d")],
        ),
        Scenario("put_many", me.put_many("a", "b"), before=WARM[:2], after=TRAP),
        Scenario("count", me.count(), before=[other.put("a")], rival=[other.work()]),
        Scenario("failed", me.failed(), before=REJECTED[:3]),
        Scenario(
            "requeue",
            me.requeue("a"),
            before=REJECTED,
            rival=[other.requeue("a")],
            after=[other.try_work(), other.failed()],
        ),
        Scenario("list", me.page(), before=[*REJECTED[:3], other.put("b")]),
        Scenario(
            "delete",
            me.delete("a"),
            before=[other.put("a"), me.page()],
            rival=[other.try_work()],
            after=[other.count(), other.put("b")],
            frees=True,
        ),
        Scenario(
            "delete failed",
            me.delete("a"),
            before=REJECTED,
            rival=[other.requeue("a"), other.try_work()],
            after=[other.failed()],
            frees=True,
        ),
        Scenario(
            "take",
            me.take(),
            before=[other.put_many("a", "b", "c")],
            rival=[other.try_work()],
            after=[other.try_work(), me.finish()],
        ),
        Scenario("guess", me.take(), before=[*WARM, me.put("a")], after=[me.finish(), *TRAP]),
        Scenario(
            "wrong guess",
            me.take(),
            before=[*WARM, other.put("a"), me.put("b")],
            after=[me.finish(), other.count()],
        ),
        Scenario("wait", me.take(), meanwhile=[other.put_many("a", "b")], after=[other.work()]),
        Scenario("empty", me.try_work(), after=[other.put("a"), other.work()]),
        Scenario(
            "retry",
            me.take(),
            before=[other.put("a"), other.take(), other.fail(), other.sleep(3)],
            after=[me.finish(), other.count()],
        ),
        Scenario(
            "work",
            me.work(),
            before=[other.put_many("a", "b", "c")],
            after=[other.try_work()],
            behind=[me.work()],
        ),
        Scenario(
            "finish",
            me.finish(),
            before=[other.put("a"), me.take()],
            rival=[other.try_work()],
            after=[other.count(), other.try_work()],
            frees=True,
        ),
        Scenario("delay", me.fail(), before=[other.put("a"), me.take()], after=[other.work()]),
        Scenario(
            "set aside",
            me.fail(),
            before=[other.put("a"), me.take(1)],
            after=[other.failed(), other.count()],
        ),
        Scenario("hold", me.sleep(5), before=[other.put("a"), me.take()], after=TRAP),
    )
    finally_ = (me.finish(), other.drain())
    bugs = (
        Bug(
            "a job is requeued twice",
            "kvorum._toolkit.job_queue.adding",
            "when=[job], witness=put",
            "witness=put",
            found_by="/requeue/blocking//rival",
        ),
        Bug(
            "a job that a worker has done counts as deleted",
            "kvorum._toolkit.removal",
            "all(event.type == Event.DELETE for event in events)",
            "True",
            found_by="/delete/blocking//.*rival.*",
        ),
        Bug(
            "a worker forgets a guess without a response",
            "kvorum._toolkit.job_queue.claiming",
            "yield from self.give_back(view)",
            "self._candidate = None",
            found_by="/guess/blocking//response-lost",
        ),
        Bug(
            "a lost response to a finish counts as a takeover",
            "kvorum._toolkit.job_queue.finishing",
            "0 if result.found else self._unanswered - 1",
            "0",
            found_by="/finish/blocking//response-lost",
        ),
    )

    async def open(self) -> None:
        await super().open()
        self.queue = self.get_recipe("Queue")(self.db, "mail")
        self.ids: dict[str, str] = {}
        self.held: list[tuple[AsyncExitStack, str]] = []

    async def put(self, text: str) -> None:
        await resolve(self.queue.put(text))

    async def put_many(self, *texts: str) -> int:
        return await resolve(self.queue.put_many(texts))

    async def count(self) -> int:
        return await resolve(self.queue.count())

    async def failed(self) -> list[str]:
        self.ids = {entry.text: id for id, entry in (await resolve(self.queue.failed())).items()}
        return sorted(self.ids)

    async def requeue(self, text: str) -> bool:
        return await resolve(self.queue.requeue(self.ids[text]))

    async def page(self) -> list[str]:
        page = await resolve(self.queue.list(arguments=True))
        self.ids = {item.arguments: item.id for item in page.items}
        return sorted(self.ids)

    async def delete(self, text: str) -> bool:
        return await resolve(self.queue.delete(self.ids[text]))

    async def _enter(self, stack: AsyncExitStack, manager: Any) -> Any:
        enter = stack.enter_async_context if self.is_async else stack.enter_context
        return await resolve(enter(manager))

    async def take(self, max_attempts: int | None = None) -> tuple[str, int]:
        queue = self.get_recipe("Queue")(self.db, "mail", max_attempts=max_attempts)
        job = await self._enter(stack := AsyncExitStack(), queue.take(timeout=60))
        self.held.append((stack, job.text))
        return job.text, job.attempt

    async def finish(self) -> str | None:
        if not self.held:
            return None
        stack, text = self.held.pop()
        await stack.aclose()
        return text

    async def fail(self) -> None:
        """The block ends with its own exception, so only the log can report an unknown outcome."""
        with suppress(KeyError), patch.object(log, "warning", wraps=log.warning) as warn:
            async with self.held.pop()[0]:
                raise KeyError
        if any("may count as interrupted" in call.args[0] for call in warn.call_args_list):
            raise OutcomeUnknown("the job may still be moved")

    async def work(self, seconds: float = 60) -> tuple[str, int]:
        async with AsyncExitStack() as stack:
            job = await self._enter(stack, self.queue.take(timeout=seconds))
        return job.text, job.attempt

    async def try_work(self) -> tuple[str, int]:
        return await self.work(0)

    async def drain(self) -> list[tuple[str, bool]]:
        jobs = []
        while await self.count():
            jobs.append(((await self.work())[0], False))
        for entry in (await resolve(self.queue.failed())).values():
            jobs.append((entry.text, True))
            await resolve(self.db.delete(entry.key))
        return sorted(jobs)
