"""Exit handlers can use a store, whenever it was opened. Afterwards, everything is released."""

from __future__ import annotations

import subprocess
import sys
from typing import Final

import pytest

from harness.polling import wait_for
from tests.e2e.local.stores import Machine
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

pytestmark = pytest.mark.slow

STORES: Final = {
    "local": "embed.local('data')",
    "join": "embed.join({addresses!r}, secret={secret!r}, data_dir='data', members=1)",
    "start": "Client(embed.start(data_dir='data', log_level='error').client_url)",
    "client": "embed.local('data') and Client('unix://data/run/kvorum.sock')",
    "framework": "import_module('kvorum.integrations.stores').connect_shared('data', '')",
}
PREAMBLE: Final = """
import atexit, functools
from importlib import import_module

@functools.cache
def open_store():
    from kvorum import Client, embed
    db = {store}
    return db, db.lock("early", ttl=600).acquire()

def handler():
    db, lock = open_store()
    db.put("leased", "", lease=db.lease(ttl=600).acquire())
    db.put("written", str(lock.held))
"""
ORDERS: Final = {
    "registered first": "atexit.register(handler); open_store()",
    "opened first": "open_store(); atexit.register(handler)",
    "opened in the handler": "atexit.register(handler)",
}
LIST_KEYS: Final = """
from importlib import import_module
from kvorum import Client, embed
db = {store}
print(*(f"{{entry.key}}={{entry.text}}" for entry in db.range(prefix="")))
"""


def format_store(kind: str) -> str:
    return STORES[kind].format(addresses=allocate_addresses(1), secret=CLUSTER_SECRET)


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kind", STORES)
def test_handler_uses_the_store_before_it_closes(machine: Machine, kind: str, order: str) -> None:
    if order == "opened in the handler" and (3, 12) <= sys.version_info < (3, 12, 3):
        pytest.skip("this Python starts no threads in exit handlers")
    store = format_store(kind)
    program = PREAMBLE.format(store=store) + ORDERS[order]
    assert machine.run(program, stderr=subprocess.STDOUT) == ""
    wait_for(lambda: not machine.find_processes(), "the member to stop")
    keys = machine.run(LIST_KEYS.format(store=store))
    assert [key for key in keys.split() if key.startswith(("early", "leased", "written"))] == [
        "written=True"
    ]


@pytest.mark.parametrize("kind", ["local", "join", "start"])
def test_handler_can_delete_the_directory(machine: Machine, kind: str) -> None:
    """`tempfile.TemporaryDirectory` does that, for example."""
    program = f"""
import atexit, os, shutil, time
from kvorum import Client, embed

@atexit.register
def delete():
    os.rename("data", "deleted")  # at once, because the member may be creating a file
    time.sleep(0.5)  # so that it usually notices
    shutil.rmtree("deleted")

db = {format_store(kind)}
"""
    output = machine.run(program, stderr=subprocess.STDOUT)
    assert "Traceback" not in output
    assert "restart the program" not in output
    wait_for(lambda: not machine.find_processes(), "the member to stop")
    assert not machine.data_dir.exists()
