"""Clusters of three machines, set up in the two ways that operators use."""

from __future__ import annotations

import re
import shlex
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

from kvorum import Client
from kvorum.client.data import Member
from kvorum.client.errors import Error
from tests.e2e.doctor.machines import Command, Machine, Site
from tests.harness.wait import wait_for

HOME: Final = "/var/lib/kvorum"
Settings = dict[str, object]


class Cluster(ABC):
    """``machines`` are those that are powered on and meant to run a member."""

    scheme: str
    data: str
    """The members' data directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.site = Site(folder)
        self.machines: list[Machine] = []

    @abstractmethod
    def found(self) -> None:
        """Create the cluster."""

    @abstractmethod
    def start(self, machine: Machine) -> object:
        """Start a member in the usual way, without waiting for it."""

    @abstractmethod
    def _set(self, machine: Machine, settings: Settings) -> None:
        """Change settings for a member's next start."""

    @abstractmethod
    def client(self, *machines: Machine, timeout: float = 10.0) -> Client:
        """Return an administrator's client for these machines, by default for all."""

    def boot(self) -> Machine:
        """Add an empty machine."""
        self.machines.append(self.site.boot())
        return self.machines[-1]

    def scrap(self, machine: Machine) -> None:
        self.machines.remove(machine)
        machine.power_off()

    def urls(self, machines: Iterable[Machine]) -> list[str]:
        return [f"{self.scheme}://{one.address}:2379" for one in machines or self.machines]

    def kill(self, *machines: Machine, how: signal.Signals = signal.SIGKILL) -> None:
        running = [Path(f"/proc/{pid}") for one in machines for pid in one.processes()]
        for machine in machines:
            machine.signal(how)
        wait_for(lambda: not any(map(Path.exists, running)), f"exit of {machines}")

    def configure(self, settings: Settings) -> None:
        """Restart all members with other settings."""
        self.kill(*self.machines)
        for machine in self.machines:
            self._set(machine, settings)
            self.start(machine)
        self.wait_until_whole()

    def members(self) -> list[Member]:
        with self.client() as db:
            return db.cluster.members()

    def roles(self) -> list[Machine]:
        """Return the leader, followed by the others."""

        def leads(machine: Machine) -> bool:
            with self.client(machine) as db:
                status = db.cluster.status()
            return any(
                one.member == one.leader and f"//{machine.address}:" in one.endpoint
                for one in status
            )

        leader = wait_for(lambda: next(filter(leads, self.machines), None), "leader")
        return [leader, *(one for one in self.machines if one is not leader)]

    def flaw(self) -> str:
        """Return what a client finds wrong. Empty if there are three voters and no other members,
        and each of them takes a write and reads it back."""
        try:
            with self.client(timeout=2) as db:
                members = db.cluster.members()
        except Error as error:
            return f"cannot list the members: {error}"
        if len(members) != 3 or any(member.learner for member in members):
            return f"the members are {[one.name or 'unstarted' for one in members]}"
        for member in members:
            machine = self.machine_of(member)
            if machine is None:
                return f"no machine has the addresses of {member.name}"
            try:
                with self.client(machine, timeout=2) as db:
                    db.put("/check", member.name)
                    db.get("/check")
            except Error as error:
                return f"{member.name}: {error}"
        return ""

    def machine_of(self, member: Member) -> Machine | None:
        """Return the machine that has both of a member's addresses."""
        for one in self.machines:
            both = (member.peer_urls, member.client_urls)
            if all(any(f"//{one.address}:" in url for url in urls) for urls in both):
                return one
        return None

    def wait_until_whole(self) -> None:
        with suppress(AssertionError):
            wait_for(lambda: not self.flaw(), "whole cluster", every=0.2)
            return
        raise AssertionError(self.flaw())

    def logs(self) -> str:
        """Return the end of each member's log, to explain a failure."""
        tail = f"tail -qn 4 {HOME}/kvorum.log /run/kvorum.service.log 2>/dev/null | cut -c-400"
        return "".join(f"{one}:\n{one.start(tail).wait().output}" for one in self.machines)

    def close(self) -> None:
        self.site.close()


class UpCluster(Cluster):
    """Made by ``kvorum up``, with TLS and authentication. The members run in terminals."""

    scheme = "https"
    data = f"{HOME}/data"

    def found(self) -> None:
        command = "kvorum up"
        for _ in range(3):
            command = _invitation(self.boot().start(command))
        first = self.machines[0]
        self._cacert = self.folder / "authority.pem"
        self._cacert.write_bytes(first.path(f"{HOME}/tls/authority.pem").read_bytes())
        (self._password,) = re.findall(r"password (\w+)", first.commands[-1].output)
        self.wait_until_whole()

    def start(self, machine: Machine) -> Command:
        return machine.start("kvorum up")

    def _set(self, machine: Machine, settings: Settings) -> None:
        file = machine.path(f"{HOME}/kvorum.yaml")
        file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | settings))

    def client(self, *machines: Machine, timeout: float = 10.0) -> Client:
        return Client(
            self.urls(machines),
            user="root",
            password=self._password,
            cacert=self._cacert,
            timeout=timeout,
        )


def _invitation(up: Command) -> str:
    """Return the command for the next machine, once the member is ready."""

    def printed() -> re.Match[str] | None:
        assert up.code is None, up.output
        return re.search(r"(kvorum up --join \S+)\n", up.output)

    return wait_for(printed, "member that is ready", timeout=100)[1]


class FlagsCluster(Cluster):
    """Started with etcd's flags, without TLS. The members run as the service ``kvorum``, and back
    up to ``archive``."""

    scheme = "http"
    data = HOME
    _UNIT: Final = "/etc/systemd/system/kvorum.service"

    @property
    def archive(self) -> Path:
        return self.folder / "archive"

    def found(self) -> None:
        self.archive.mkdir()
        machines = [self.boot() for _ in range(3)]
        everyone = ",".join(f"{one.name}=http://{one.address}:2380" for one in machines)
        for one in machines:
            first: Settings = {
                "name": one.name,
                "initial-advertise-peer-urls": f"http://{one.address}:2380",
                "initial-cluster": everyone,
            }
            self.install(one, first)
            self.start(one)
        self.wait_until_whole()

    def install(self, machine: Machine, first: Settings, variables: Iterable[str] = ()) -> None:
        """Write a member's service. Its name and cluster are in ``first`` or in ``variables``."""
        machine.path(self._UNIT).write_text(" ".join([*variables, "exec kvorum"]))
        usual: Settings = {
            "data-dir": self.data,
            "listen-client-urls": "http://0.0.0.0:2379",
            "advertise-client-urls": f"http://{machine.address}:2379",
            "listen-peer-urls": "http://0.0.0.0:2380",
            "backup-to": self.archive.as_uri(),
        }
        self._set(machine, usual | first)

    def boot(self) -> Machine:
        made = super().boot()
        self._list_endpoints()
        return made

    def scrap(self, machine: Machine) -> None:
        super().scrap(machine)
        self._list_endpoints()

    def _list_endpoints(self) -> None:
        """Name all members in each machine's shell, as docs/operating.md does, its own first."""
        for machine in self.machines:
            ordered = sorted(self.machines, key=lambda one: one is not machine)
            machine.environment["ETCDCTL_ENDPOINTS"] = ",".join(self.urls(ordered))

    def start(self, machine: Machine) -> str:
        return machine.run("systemctl start kvorum")

    def _set(self, machine: Machine, settings: Settings) -> None:
        with machine.path(self._UNIT).open("a") as unit:  # of two equal flags, the last one counts
            unit.writelines(f" --{name}={shlex.quote(str(to))}" for name, to in settings.items())

    def client(self, *machines: Machine, timeout: float = 10.0) -> Client:
        return Client(self.urls(machines), timeout=timeout)
