"""A rate limit on the cache, as django-ratelimit implements it, in forked web processes."""

from __future__ import annotations

from typing import Final

import pytest

from harness.gevent_support import GEVENT_PATCH_LINE
from tests.e2e.local.stores import Machine

SERVER: Final = """
import os
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
from django.core.cache import cache, close_caches

backend = "kvorum.integrations.django.cache.KvorumCache"
settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": "data"}})
cache.set("before-fork", True)
os.mkdir("elsewhere")
os.chdir("elsewhere")

def handle_request(_):
    assert cache.get("before-fork")
    count = 1 if cache.add("requests", 1, 3600) else cache.incr("requests")
    close_caches()
    return count <= 100

def start_process():
    if pid := os.fork():
        return pid
    with ThreadPoolExecutor(4) as pool:
        os._exit(sum(pool.map(handle_request, range(100))))

pids = [start_process() for _ in range(4)]
print(sum(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids), cache.get("requests"))
"""


@pytest.mark.parametrize("patch", ["", GEVENT_PATCH_LINE], ids=["threads", "gevent"])
def test_exactly_100_of_400_requests_pass(machine: Machine, patch: str) -> None:
    assert machine.run(patch + SERVER) == "100 400"
