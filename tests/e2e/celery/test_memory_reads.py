"""Results in a store of ``embed.local`` are read from shared memory."""

import sys

import pytest

from harness.polling import HANG_SECONDS
from tests.e2e.local.memory.probes import from_memory

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory")


def test_results_are_read_from_memory_until_they_are_forgotten(make_site):
    site = make_site()

    # Each read has a new AsyncResult, because one remembers its final state.
    def get_state(task_id):
        return site.app.AsyncResult(task_id).state

    def get_value(task_id):
        return site.app.AsyncResult(task_id).get(HANG_SECONDS)

    results = {size: site.send("repeat", "a", size) for size in (3, 100_000, 2_000_000)}
    assert {from_memory(get_state, one.id) for one in results.values()} == {"PENDING"}
    site.start_worker()
    for size, result in results.items():
        assert get_value(result.id) == from_memory(get_value, result.id) == "a" * size
        assert from_memory(get_state, result.id) == "SUCCESS"
        result.forget()
        assert get_state(result.id) == from_memory(get_state, result.id) == "PENDING"
