"""The commands of docs/operating.md, as they stand there: in one story, with addresses and folders
of this machine in the place of the page's."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.request import urlopen

import pytest

from tests.harness.binaries import Binaries
from tests.harness.member import ended
from tests.harness.project import ROOT
from tests.harness.rpc import PUT, Client
from tests.harness.wait import wait_for

PAGE: Final = ROOT / "docs/operating.md"
ADDRESS: Final = "10.0.0."
FOLDER: Final = "/var/lib/"
IDENTITY: Final = re.compile(r"\b[0-9a-f]{16}\b")
NOT_YET: Final = ("unhealthy cluster", "in sync with leader", "not enough started members")
"""Refusals that the page tells to wait out, or that members give in their first seconds."""
TOO_EARLY_SECONDS: Final = 30.0
QUOTA: Final = 1_000_000


def commands(section: str) -> list[list[str]]:
    """The blocks of a section, each a list of commands."""
    text = PAGE.read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"(?:^    .*\n)+", text, re.MULTILINE)
    assert blocks, section
    return [[line.strip() for line in block.replace("\\\n", " ").splitlines()] for block in blocks]


class Machines:
    """Each machine of the page is an address of the loopback network, and a folder."""

    def __init__(self, folder: Path, kvorum: Path, reference: Binaries) -> None:
        self.folder = folder
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self._network = f"127.{20 + os.getpid() % 200}.{os.getpid() // 200 % 250}."
        tools = (reference.etcdctl.parent, reference.etcdutl.parent, kvorum.parent)
        self._env = os.environ | {"PATH": os.pathsep.join([*map(str, tools), os.environ["PATH"]])}
        self._exports = ""

    def address(self, number: int) -> str:
        return f"{self._network}{number}:2379"

    def here(self, command: str, number: int = 1) -> str:
        """A command of the page with this machine's addresses and folders."""
        home = self.folder / f"n{number}"
        home.mkdir(exist_ok=True)
        return command.replace(ADDRESS, self._network).replace(FOLDER, f"{home}/")

    def own(self, command: str, number: int) -> str:
        """What the page has for n1, as it is on another machine: with its own name and address."""
        words = shlex.split(command)
        for at, word in enumerate(words):
            if words[at - 1] != "--initial-cluster":
                words[at] = re.sub(r"^n1$", f"n{number}", word).replace(
                    f"{ADDRESS}1:", f"{ADDRESS}{number}:"
                )
        return shlex.join(words)

    def run(self, command: str) -> str:
        """What a command prints. Exports hold for those that follow. It is tried again while the
        members say that it is too early."""
        if command.startswith("export "):
            self._exports += f"{self.here(command)}\n"
            return ""
        done: subprocess.CompletedProcess[str] | None = None

        def worked() -> bool:
            nonlocal done
            done = subprocess.run(
                ["bash", "-ec", self._exports + self.here(command)],
                cwd=self.folder,
                env=self._env,
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode and not any(text in done.stderr for text in NOT_YET):
                raise AssertionError(f"{command}\n{done.stdout}{done.stderr}")
            return done.returncode == 0

        wait_for(worked, command, timeout=TOO_EARLY_SECONDS)
        assert done is not None
        return done.stdout

    def start(self, command: str, number: int, settings: str = "") -> None:
        """Start a member; ``settings`` are variables, as ``member add`` prints them."""
        with (self.folder / f"n{number}.log").open("ab") as log:
            self.running[number] = subprocess.Popen(
                ["bash", "-c", f"set -a\n{settings}\nexec {self.here(command, number)}"],
                cwd=self.folder,
                env=self._env,
                stdout=log,
                stderr=log,
            )

    def wait_ready(self, *numbers: int) -> None:
        """As a load balancer does, by the page."""

        def ready(number: int) -> bool:
            try:
                with urlopen(f"http://{self.address(number)}/readyz", timeout=5) as answer:
                    return bool(answer.status == 200)
            except OSError:
                return False

        for number in numbers:
            wait_for(lambda number=number: ready(number), f"n{number} to be ready")  # type: ignore[misc]

    def lose(self, *numbers: int) -> None:
        for number in numbers:
            process = self.running.pop(number)
            process.kill()
            ended(process, 10)


@pytest.fixture
def machines(tmp_path: Path, kvorum: Path, reference: Binaries) -> Iterator[Machines]:
    made = Machines(tmp_path, kvorum, reference)
    yield made
    made.lose(*made.running)


def test_the_commands_of_the_page(machines: Machines) -> None:
    (begin,), status = commands("Create a cluster manually")
    for number in (1, 2, 3):
        machines.start(machines.own(begin, number), number)
    machines.wait_ready(1, 2, 3)
    for command in status:
        machines.run(command)
    machines.run("etcdctl put k v")
    (traffic,), (space,) = commands("Traffic and database growth")
    assert json.loads(machines.run(traffic))["lines"]
    # This is counted in the database, and the last commit may be older than the key.
    wait_for(lambda: json.loads(machines.run(space)).get("prefixes"), "the key in the database")
    add_learner(machines, begin)
    replace_it(machines, begin)
    restore_a_backup(machines, begin)
    free_space(machines)


def identity_in(text: str) -> str:
    """Return the ID in a line of ``member add`` or ``member list``. It has no leading zeros."""
    found = re.match(r"(?:Member +)?([0-9a-f]+)[, ]", text)
    assert found, text
    return found[1]


def join(machines: Machines, begin: str, added: str) -> None:
    """Start n4 as the page says: with what ``member add`` has printed."""
    settings = "\n".join(line for line in added.splitlines() if line.startswith("ETCD_"))
    assert 'ETCD_NAME="n4"' in settings
    machines.start(re.sub(r"--(name|initial-\S*) \S+", "", machines.own(begin, 4)), 4, settings)


def add_learner(machines: Machines, begin: str) -> None:
    ((add, promote),) = commands("Add a member as a learner first")
    added = machines.run(add)
    join(machines, begin, added)
    machines.run(IDENTITY.sub(identity_in(added), promote))


def replace_it(machines: Machines, begin: str) -> None:
    """n4 is lost with its data, and comes again as another member."""
    ((listing, remove, add),) = commands("Replace a member")
    machines.lose(4)
    (lost,) = (line for line in machines.run(listing).splitlines() if " n4," in line)
    machines.run(IDENTITY.sub(identity_in(lost), remove))
    shutil.rmtree(machines.folder / "n4")
    join(machines, begin, machines.run(add))
    wait_for(lambda: " n4," in machines.run(listing), "n4 to be known")


def restore_a_backup(machines: Machines, begin: str) -> None:
    """Into a new cluster, with a small quota."""
    save, (restore,) = commands("Back up and restore")
    for command in save:
        machines.run(command)
    machines.lose(*machines.running)
    begin = begin.replace(f"{FOLDER}kvorum", f"{FOLDER}kvorum-new")
    for number in (1, 2, 3):
        machines.run(machines.own(restore, number).replace(FOLDER, f"{machines.folder}/n{number}/"))
        own = machines.own(begin, number)
        machines.start(f"{own} --quota-backend-bytes {QUOTA}", number)
    machines.wait_ready(1, 2, 3)
    assert machines.run("etcdctl get k --print-value-only") == "v\n"


def free_space(machines: Machines) -> None:
    ((*block,),) = commands("When the database reaches its quota")
    with Client(machines.address(1)) as client:
        put = PUT.request(key=b"large", value=bytes(QUOTA // 10)).SerializeToString()
        wait_for(lambda: "space exceeded" in client.raw(PUT.path, put).details, "a full quota")
    assert "alarm:NOSPACE" in machines.run("\n".join(block))
    assert machines.run("etcdctl alarm list") == ""
    machines.run("etcdctl put k w")
