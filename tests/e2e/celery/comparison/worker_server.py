"""Forks a worker for each line of its input, because thousands of them start, and importing Celery
would take most of the time. Its arguments are those of ``celery``, and each line is a name.

For each worker, it prints the process ID, and another line when the worker has exited.
"""

import os
import posix  # which gevent does not patch
import sys
from importlib import import_module

_IMPORTED_EARLY = (
    "celery.bin.celery celery.apps.worker celery.worker.consumer celery.worker.components"
    " celery.concurrency.prefork celery.backends.redis kombu.transport.redis"
)
_IMPORTED_FOR_KVORUM = "backend broker.transport broker.worker_step"


def become_worker(name):
    from celery.bin.celery import main

    os.setsid()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    sys.argv += "--hostname", name
    sys.exit(main())


def serve():
    import_module("celery").maybe_patch_concurrency()
    for module in _IMPORTED_EARLY.split():
        import_module(module)
    if not os.environ["TEST_STORE"].startswith("redis:"):
        for module in _IMPORTED_FOR_KVORUM.split():
            import_module(f"kvorum.integrations.celery.{module}")
    for line in sys.stdin:
        if not (pid := posix.fork()):
            become_worker(line.strip())
        print(pid)
        posix.waitpid(pid, 0)
        print("exited")


if __name__ == "__main__":
    serve()
