"""The member of ``embed.local`` is rolled back and upgraded under a process that keeps reading.

`make upgrade` runs this test. To run it without building wheels, pass the ``src`` directory of the
earlier release with ``--upgrade-sources``.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from kvorum import Client
from tests.e2e.local import conftest as local_fixtures
from tests.e2e.local.memory.probes import from_memory, record_requests
from tests.e2e.local.stores import OPEN, Machine, kill

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory")

machine = local_fixtures.machine


def test_memory_of_an_ended_member_is_not_read(machine: Machine, old_env: dict[str, str]) -> None:
    if any(Path(old_env["PYTHONPATH"]).rglob("record_memory.py")):
        pytest.skip("the earlier release shares memory too")

    def replace_member(value: str, env: dict[str, str]) -> None:
        """Its program goes first, or it would start another member."""
        kill(machine.find_processes("-c\0"))
        kill(machine.find_processes())
        machine.hold(f"{OPEN}db.put('key', {value!r})", env=env)

    replace_member("first", machine.env)
    with Client(f"unix://{machine.data_dir}/run/kvorum.sock", timeout=HANG_SECONDS) as reader:
        assert from_memory(reader.get, "key").text == "first"

        replace_member("rolled back", machine.env | old_env)
        with record_requests() as requests:
            assert [reader.get("key").text for _ in range(5)] == ["rolled back"] * 5
        assert len(requests) >= 5

        replace_member("upgraded", machine.env)
        assert reader.get("key").text == from_memory(reader.get, "key").text == "upgraded"
