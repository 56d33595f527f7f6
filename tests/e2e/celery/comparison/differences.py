"""Lists where Kvorum intentionally differs from Redis, and what must happen instead.

An entry is no excuse for any outcome: it derives the one that Kvorum must have from those on Redis.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import billiard
import celery

from tests.e2e.celery.comparison.cases import EXITS, PROCESS_POOLS, ROLES, Case
from tests.e2e.celery.comparison.deployments import Fate, Outcome

Outcomes = Mapping[Case, Outcome]

PLAIN_ENDINGS: Final = ("body-error", "store-broken", "body-retry", "body-nothing")
"""The expectations refer to these, so each run includes them."""
_EARLY_STEPS: Final = ("prerun", "store_start", "stored_start", "before_start", "body")
_STEPS_AFTER_SUCCESS: Final = ("stored", "on_success", "after_return", "postrun")


class Between(NamedTuple):
    """Equals each number of runs from the one to the other."""

    least: int
    most: int

    def __eq__(self, runs: object) -> bool:
        return runs in range(self.least, self.most + 1)

    def __hash__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return f"{self.least} to {self.most}"


def _get_plain_outcome(case: Case, on_redis: Outcomes) -> Outcome:
    """Return the outcome without the fault that interrupts the case."""
    ending = next((one for one in PLAIN_ENDINGS if one in case.ending.split("+")), "body-nothing")
    return on_redis[case._replace(ending=ending)]._replace(worker_exits=on_redis[case].worker_exits)


def _start_again(case: Case, on_redis: Outcomes) -> Outcome:
    """What the first run has already sent is sent again. If the whole worker dies, the other tasks
    that it has not acknowledged yet also start again."""
    plain = _get_plain_outcome(case, on_redis)
    if case.step == "ack":  # which Redis never reaches, because it acknowledges early
        plain = plain._replace(worker_exits=1)
    has_sent = case.step not in _EARLY_STEPS

    def repeat(fate: Fate, more: int) -> Any:
        return fate._replace(runs=Between(1, 1 + more)) if fate.runs and more else fate

    runs: Any = plain.task.runs + (case.ending != "body-retry+send-sigkill")
    if plain.worker_exits and (runs > 2 or case.place == "chord_callback"):
        runs = Between(runs, runs + 1)
    elif case.settings == "deduplicate" and has_sent:
        runs = Between(runs - 1, runs)
    return plain._replace(
        before=repeat(plain.before, plain.worker_exits),
        task=plain.task._replace(runs=runs),
        next=repeat(plain.next, has_sent * (1 + plain.worker_exits)),
        errback=repeat(plain.errback, has_sent * (1 + plain.worker_exits)),
    )


def _fail_and_start_again(case: Case, on_redis: Outcomes) -> Outcome:
    task = _get_plain_outcome(case, on_redis).task._replace(runs=2)
    return _run_once(case, on_redis)._replace(task=task)


def _send_callback_again(case: Case, on_redis: Outcomes) -> Outcome:
    plain = _get_plain_outcome(case, on_redis)
    return plain._replace(next=plain.next._replace(runs=1 + (case.step == "sent")))


def _fail_with(error: str) -> Callable[[Case, Outcomes], Outcome]:
    def rename(fate: Fate) -> Fate:
        return fate._replace(result=error) if fate.result == "ValueError" else fate

    def expect(case: Case, on_redis: Outcomes) -> Outcome:
        failure = on_redis[case._replace(ending="body-error")]
        return failure._replace(
            task=rename(failure.task),
            next=on_redis[case].next if on_redis[case].next.runs else rename(failure.next),
            worker_exits=Between(0, on_redis[case].worker_exits),
        )

    return expect


def _keep_outcome(case: Case, on_redis: Outcomes) -> Outcome:
    plain = _get_plain_outcome(case, on_redis)
    return plain._replace(worker_exits=Between(0, plain.worker_exits))


def _run_once(case: Case, on_redis: Outcomes) -> Outcome:
    outcome = on_redis[case]
    fates = {role: getattr(outcome, role) for role in ROLES}
    return outcome._replace(
        **{role: fate._replace(runs=min(fate.runs, 1)) for role, fate in fates.items()}
    )


def _loses_process(case: Case) -> bool:
    is_lost = case.pool in PROCESS_POOLS and case.has_action("exit sigkill sigterm")
    return is_lost and case.settings not in {"early_acks", "no_requeue"}


def _is_known_success(case: Case) -> bool:
    """Whether Celery looks up the result of a task whose process has died, and finds it."""
    is_stored = case.ending.startswith(_STEPS_AFTER_SUCCESS) and case.step != "stored_start"
    return celery.VERSION >= (5, 7) and is_stored and case.settings != "ignore_result"


def _exits_early(case: Case) -> bool:
    if not (case.has_action(EXITS) and case.step in _EARLY_STEPS):
        return False
    if case.pool in PROCESS_POOLS:  # older versions also report WorkerLostError
        return billiard.VERSION >= (4, 3) and case.settings != "ignore_result"
    is_taken_for_limit = case.pool == "gevent" and case.settings == "distant_limit"
    return not (is_taken_for_limit and case.has_action("Timeout"))


def _is_requeued_at_limit(case: Case) -> bool:
    # With gevent, a second fault ends Celery's handler before it has asked.
    is_asked = celery.VERSION >= (5, 7) and "+" not in case.ending
    pools = {*PROCESS_POOLS, "gevent"} if is_asked else PROCESS_POOLS
    is_enforced = case.pool in pools and case.has_action("hard_limit hard_limit_hang")
    return is_enforced or case.has_action("TimeLimitExceeded")


def _is_reported_twice(case: Case) -> bool:
    endings = ["body-WorkerLostError", "body-error+on_failure-error"]
    if case.pool in PROCESS_POOLS:
        endings += "body-hard_limit", "body-hard_limit+on_failure-error"
    return case.ending in endings


def _escapes_from_late_hook(case: Case) -> bool:
    errors = f"MemoryError {EXITS} {'Reject' if celery.VERSION >= (5, 7) else ''}"
    hooks = "on_success", "on_failure", "on_retry", "after_return", "postrun"
    return case.step in hooks and case.has_action(errors)


class Difference(NamedTuple):
    reason: str
    applies_to: Callable[[Case], bool]
    expect: Callable[[Case, Outcomes], Outcome]
    is_race: bool = False
    """Whether Redis only differs sometimes."""


DIFFERENCES: Final = (
    Difference(
        "In a cold shutdown, the solo pool finishes its task, because it cannot interrupt it. On "
        "Redis, Celery's attempt fails the task with NotImplementedError.",
        lambda case: case.pool == "solo" and case.has_action("cold_shutdown"),
        _get_plain_outcome,
    ),
    Difference(
        "A task starts again if its worker dies or interrupts it. Redis loses it.",
        lambda case: case.kills_worker,
        _start_again,
    ),
    Difference(
        "A task starts again if its process dies. On Redis, it fails with WorkerLostError.",
        lambda case: _loses_process(case) and not _is_known_success(case),
        _start_again,
    ),
    Difference(
        "A part of a chord starts again even if its result is stored, because its process may have "
        "died before it sent the callback. Redis then loses the callback.",
        lambda case: _loses_process(case) and case.place == "chord_part",
        _start_again,
    ),
    Difference(
        "If the last part of a chord dies around the sending of the callback, and is not repeated, "
        "the worker sends it. Before Celery 5.7, Redis loses a callback that was not sent yet.",
        lambda case: (
            celery.VERSION < (5, 7)
            and case.place == "chord_part"
            and case.ending in {"send-sigkill", "sent-sigkill"}
        ),
        _send_callback_again,
    ),
    Difference(
        "Reject(requeue=True) puts a task back. Redis has already acknowledged it, and loses it.",
        lambda case: case.has_action("requeue") and case.settings != "early_acks",
        _start_again,
    ),
    Difference(
        "Without task_acks_on_failure_or_timeout, Celery asks to put back a task that exceeds its "
        "hard limit. That setting needs late acknowledgments, so it has no effect on Redis.",
        lambda case: case.settings == "no_ack_on_failure" and _is_requeued_at_limit(case),
        _fail_and_start_again,
    ),
    Difference(
        "A task that raises SystemExit or the like fails with WorkerLostError in every pool. On "
        "Redis, the error depends on the pool, and most pools leave the task pending.",
        _exits_early,
        _fail_with("WorkerLostError"),
    ),
    Difference(
        "A task fails if there is no memory to store its state. On Redis, it stays pending.",
        lambda case: case.ending in {"store-MemoryError", "store_start-MemoryError"},
        _fail_with("MemoryError"),
    ),
    Difference(
        "A task that raises WorkerLostError itself fails once. On Redis, Celery also takes that "
        "for the death of its process, and calls the errback twice.",
        lambda case: (
            case.has_action("WorkerLostError") and case.place not in {"alone", "chord_part"}
        ),
        _fail_with("WorkerLostError"),
    ),
    Difference(
        "A chord fails once. On Redis, it fails twice if Celery reports a part twice, as it does "
        "before version 5.7.",
        lambda case: (
            celery.VERSION < (5, 7) and case.place == "chord_part" and _is_reported_twice(case)
        ),
        _run_once,
    ),
    Difference(
        "An error that escapes from a hook does not change the outcome that is already stored. On "
        "Redis, the prefork pool records a second one, and the solo pool ends the worker.",
        lambda case: case.pool in {*PROCESS_POOLS, "solo"} and _escapes_from_late_hook(case),
        _keep_outcome,
    ),
    Difference(
        "A task runs once although its worker stops. With Redis, the prefork pool can exit before "
        "it has sent an acknowledgment, and the task then runs again.",
        lambda case: case.pool in PROCESS_POOLS and case.has_action("warm_shutdown MemoryError"),
        _run_once,
        is_race=True,
    ),
)
"""The first entry that applies to a case counts."""


def find_difference(case: Case) -> Difference | None:
    return next((one for one in DIFFERENCES if one.applies_to(case)), None)


def list_faults(on_kvorum: Outcomes, on_redis: Outcomes) -> list[str]:
    faults = []
    for case, outcome in on_kvorum.items():
        difference = find_difference(case)
        expected = difference.expect(case, on_redis) if difference else on_redis[case]
        if outcome != expected or outcome.problem:
            lines = [str(case), f"Kvorum:   {outcome}", f"Redis:    {on_redis[case]}"]
            if difference:
                lines += f"expected: {expected}", f"because:  {difference.reason}"
            faults.append("\n    ".join(lines))
    return faults


def list_outdated_reasons(on_kvorum: Outcomes, on_redis: Outcomes) -> list[str]:
    """Return the entries that apply to some of these cases, although none of those differs."""
    applied = {find_difference(case) for case in on_kvorum}
    needed = {find_difference(case) for case in on_kvorum if on_kvorum[case] != on_redis[case]}
    return sorted(one.reason for one in applied - needed if one and not one.is_race)
