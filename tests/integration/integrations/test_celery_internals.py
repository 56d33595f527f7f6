"""Fails if the installed Celery or billiard has changed something that `internals` lists."""

from __future__ import annotations

import inspect
from typing import Any

import pytest
from billiard import common, pool
from celery import VERSION, Celery, Task
from celery.app import trace
from celery.concurrency import asynpool, base, gevent, prefork
from celery.worker import request


@pytest.mark.parametrize(
    ("owner", "uses"),
    [
        (request.Request, ["def _context(self)"]),
        (
            request.create_request_cls,
            [
                "apply_async = pool.apply_async",
                "args=(self.type, task_id, self.request_dict,",
                "accept_callback=self.on_accepted,",
                "timeout_callback=self.on_timeout,",
                " callback=self.on_success,",
                "error_callback=self.on_failure,",
            ],
        ),
        (trace.build_tracer, ["task_has_custom(task, 'on_success')", "else task.run"]),
        (trace.fast_trace_task, [".__trace__(", "else (0, Rstr, T)"]),
        (base.apply_target, ["except BaseException", "callback(ExceptionInfo())"]),
        (gevent.TaskPool, ["return (False, None, None)"]),
        (prefork.TaskPool, ["self._pool = Pool(", "self.flush = "]),
        (asynpool.AsynPool, ["self._cache", "job._write_to = proc"]),
        (asynpool.AsynPool, ["self.on_soft_timeout(result)", "self.on_hard_timeout(result)"]),
        (pool.ApplyResult, ["def worker_pids(", "def accepted(", "_write_to = None"]),
        (common, ["_should_have_exited[0] = True"]),
    ],
)
def test_source_still_has_what_we_rely_on(owner: Any, uses: list[str]) -> None:
    source = inspect.getsource(owner)
    assert [use for use in uses if use not in source] == []


def test_celery_asks_whether_a_lost_task_has_succeeded() -> None:
    source = inspect.getsource(request.Request.on_failure)
    assert ("self._success_was_stored()" in source) == (VERSION >= (5, 7))


def test_binding_marks_a_task_before_it_copies_the_settings() -> None:
    class Declared(Task):
        reject_on_worker_lost = False

    Declared.bind(Celery(set_as_current=False))
    names = list(vars(Declared))
    assert (
        names.index("reject_on_worker_lost") < names.index("__bound__") < names.index("acks_late")
    )
