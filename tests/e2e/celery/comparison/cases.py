"""Lists the combinations of a pool, settings, a place in a canvas and an ending."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Any, Final, NamedTuple

import celery
from celery import Celery, Signature, chord

PROCESS_POOLS: Final = ("fork", "spawn")
POOLS: Final = (*PROCESS_POOLS, "threads", "gevent", "solo")
SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "defaults": {},
    "early_acks": {"task_acks_late": False},
    "no_requeue": {"task_reject_on_worker_lost": False},
    "no_ack_on_failure": {"task_acks_on_failure_or_timeout": False},
    "deduplicate": {"worker_deduplicate_successful_tasks": True},
    "track_started": {"task_track_started": True},
    "ignore_result": {"task_ignore_result": True},
    "distant_limit": {"task_time_limit": 3600},
}
"""Both brokers get these. Everything else has the defaults of Celery, or those of Kvorum."""
PLACES: Final = ("alone", "chord_part", "linked", "chain_start", "chord_callback")
"""Other settings than the defaults are combined with the first two."""
ROLES: Final = ("before", "task", "next", "errback")
LIMIT_SECONDS: Final = 1

EXITS: Final = (
    "SystemExit KeyboardInterrupt GeneratorExit CancelledError BaseException BaseExceptionGroup "
    "Timeout GreenletExit WorkerShutdown WorkerTerminate"
)
_HOOK_ACTIONS: Final = "error MemoryError SystemExit BaseException sigkill"
_ACTIONS_BY_STEPS: Final = {
    "body": (
        f"nothing error unpicklable_error MemoryError {EXITS} WorkerLostError Terminated "
        "TimeLimitExceeded Ignore Reject requeue retry last_retry replace soft_limit hard_limit "
        "caught_limit revoke exit sigkill sigterm warm_shutdown cold_shutdown worker_sigkill"
    ),
    "result": "unserializable",
    "prerun before_start on_success after_return postrun": _HOOK_ACTIONS,
    "body-error+on_failure body-retry+on_retry": _HOOK_ACTIONS,
    "on_success": "Reject Ignore hard_limit_hang",
    "store_start store": "error broken MemoryError sigkill",
    "stored_start stored": "error sigkill",
    "send sent body-retry+send body-retry+sent body-error+store body-error+stored": "sigkill",
    "body-error+store body-retry+store body-hard_limit+store body-sigkill+store": "broken",
    "body-hard_limit+on_failure": "error",
    "ack": "worker_sigkill",
}
ENDINGS: Final = tuple(
    f"{step}-{action}"
    for steps, actions in _ACTIONS_BY_STEPS.items()
    for step, action in product(steps.split(), actions.split())
)
"""`compared_tasks` has the steps and the actions."""

_POOLS_BY_ACTION: Final = {
    "soft_limit": (*PROCESS_POOLS, "threads", "gevent"),
    "hard_limit": (*PROCESS_POOLS, "threads", "gevent"),
    "caught_limit": PROCESS_POOLS,
    "hard_limit_hang": (*PROCESS_POOLS, "gevent"),
    "revoke": (*PROCESS_POOLS, "gevent"),
    "sigterm": PROCESS_POOLS,
    "cold_shutdown": (*PROCESS_POOLS, "gevent", "solo"),
}
"""In other pools, nothing would interrupt these actions, so they would never end."""
_WORKER_ENDING: Final = "warm_shutdown cold_shutdown worker_sigkill"
_DISTURBING: Final = {
    "fork": f"{_WORKER_ENDING} MemoryError",
    "spawn": f"{_WORKER_ENDING} MemoryError",
    "threads": f"{_WORKER_ENDING} exit sigkill",
    "gevent": f"{_WORKER_ENDING} exit sigkill WorkerShutdown WorkerTerminate",
    "solo": f"{_WORKER_ENDING} exit sigkill MemoryError Reject broken {EXITS}",
}
"""The actions that can end the whole worker."""


class Case(NamedTuple):
    pool: str
    settings: str
    place: str
    ending: str

    def __str__(self) -> str:
        return "/".join(self)

    @property
    def actions(self) -> set[str]:
        return {fault.partition("-")[2] for fault in self.ending.split("+")}

    @property
    def step(self) -> str:
        """The step of the last fault."""
        return self.ending.rpartition("+")[2].partition("-")[0]

    def has_action(self, names: str) -> bool:
        return not self.actions.isdisjoint(names.split())

    @property
    def disturbs_others(self) -> bool:
        return self.has_action(_DISTURBING[self.pool])

    @property
    def kills_worker(self) -> bool:
        in_worker = "" if self.pool in PROCESS_POOLS else "exit sigkill"
        return self.has_action(f"worker_sigkill cold_shutdown {in_worker}")

    @property
    def is_possible(self) -> bool:
        """Whether the task reaches the step, and the action has one certain outcome."""
        if self.ending.startswith(("store_start", "stored_start")):
            return self.settings == "track_started"
        if self.ending.startswith(("send", "sent")):
            return self.place not in {"alone", "chord_callback"}
        if self.kills_worker and self.settings == "early_acks":
            return False  # a race with the acknowledgment, for which Celery does not wait
        if self.actions >= {"retry", "sigkill"} and self.settings in {"early_acks", "no_requeue"}:
            return False  # a race between the retry and the WorkerLostError
        if self.has_action("cold_shutdown") and celery.VERSION < (5, 7):
            # Other pools do not exit on Redis. A state is stored even if results are ignored.
            return self.pool in PROCESS_POOLS and self.settings != "ignore_result"
        if "store" in self.ending and self.settings == "ignore_result":
            return False
        return all(self.pool in _POOLS_BY_ACTION.get(action, POOLS) for action in self.actions)

    def get_task_id(self, role: str) -> str:
        return f"{self.place}.{self.ending}.{role}"

    def build_canvas(self, app: Celery) -> Signature:
        def follow(role: str) -> Signature:
            return app.signature("follow", task_id=self.get_task_id(role))

        name = "end_at_ack" if self.ending.startswith("ack") else "end"
        task = app.signature(name, task_id=self.get_task_id("task"))
        if self.has_action("soft_limit caught_limit"):
            task.set(soft_time_limit=LIMIT_SECONDS)
        if self.has_action("hard_limit hard_limit_hang"):
            task.set(time_limit=LIMIT_SECONDS)
        errback = follow("errback").set(immutable=True)
        match self.place:
            case "linked":
                task.link(follow("next"))
                return task.on_error(errback)
            case "chain_start":
                return task.on_error(errback) | follow("next")
            case "chord_part":
                return chord([follow("before"), task], follow("next").on_error(errback), app=app)
            case "chord_callback":
                return chord([follow("before")], task.on_error(errback), app=app)
        return task


def list_cases(pool: str, settings: str) -> Iterator[Case]:
    for place, ending in product(PLACES if settings == "defaults" else PLACES[:2], ENDINGS):
        case = Case(pool, settings, place, ending)
        # Each of these costs the start of a worker, and other settings make their outcome a race.
        is_costly = case.disturbs_others and ("+" in ending or not ending.startswith("body"))
        if case.is_possible and (settings == "defaults" or not is_costly):
            yield case
