"""Run the programs of examples/compose in namespaces that share only the store's directory."""

from __future__ import annotations

import shutil

from harness.polling import wait_for
from harness.prerequisites import skip_unless
from harness.user_project import ROOT
from tests.e2e.local.stores import Machine, can_create_containers, kill

REQUEST = """
import web
environ = {{"REQUEST_METHOD": "{}", "PATH_INFO": "/{}"}}
print(*map(bytes.decode, web.application(environ, lambda *_: None)))
"""


def test_worker_ships_orders_of_web_service(machine: Machine) -> None:
    skip_unless(can_create_containers(), "cannot create namespaces")
    shutil.copytree(ROOT / "examples" / "compose", machine.directory / "container")

    def request(method: str, path: str = "") -> str:
        return machine.run(REQUEST.format(method, path), in_container=True)

    assert request("POST", "book") == "0 shipped"
    worker = machine.start("worker.py", in_container=True)
    wait_for(lambda: request("GET") == "1 shipped", "the first order")
    kill([worker.pid])
    request("POST", "pen")
    machine.start("worker.py", in_container=True)
    wait_for(lambda: request("GET") == "2 shipped", "the second order")
