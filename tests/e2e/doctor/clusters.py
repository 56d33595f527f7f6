"""Three-machine clusters, set up either with ``kvorum up`` or with etcd's flags."""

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

from harness.polling import wait_for
from kvorum import Client
from kvorum.client.errors import Error
from kvorum.client.results import Member
from tests.e2e.doctor.emulated_machines import EmulatedMachine, EmulatedNetwork, TerminalCommand

MEMBER_DIR: Final = "/var/lib/kvorum"
Settings = dict[str, object]


class EmulatedMachineCluster(ABC):
    """A cluster on emulated machines. ``machines`` lists those that are powered on and should be
    running a member."""

    scheme: str
    data_dir: str
    """The members' data directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.network = EmulatedNetwork(directory)
        self.machines: list[EmulatedMachine] = []

    @abstractmethod
    def bootstrap(self) -> None:
        """Create the cluster."""

    @abstractmethod
    def start(self, machine: EmulatedMachine) -> object:
        """Start a member in the usual way, without waiting for it."""

    @abstractmethod
    def _update_settings(self, machine: EmulatedMachine, settings: Settings) -> None:
        """Change a member's settings. The changes take effect the next time it starts."""

    @abstractmethod
    def client(self, *machines: EmulatedMachine, timeout: float = 10.0) -> Client:
        """Return an admin client for the given machines, or for all machines by default."""

    def add_machine(self) -> EmulatedMachine:
        """Boot a new machine that does not run a member yet."""
        self.machines.append(self.network.boot_machine())
        return self.machines[-1]

    def destroy_machine(self, machine: EmulatedMachine) -> None:
        self.machines.remove(machine)
        machine.power_off()

    def get_client_urls(self, machines: Iterable[EmulatedMachine]) -> list[str]:
        return [f"{self.scheme}://{machine.address}:2379" for machine in machines or self.machines]

    def kill(self, *machines: EmulatedMachine, signum: signal.Signals = signal.SIGKILL) -> None:
        running = [
            Path(f"/proc/{pid}") for machine in machines for pid in machine.list_member_pids()
        ]
        for machine in machines:
            machine.signal_member(signum)
        wait_for(lambda: not any(map(Path.exists, running)), f"exit of {machines}")

    def restart_with_settings(self, settings: Settings) -> None:
        """Restart all members with new settings."""
        self.kill(*self.machines)
        for machine in self.machines:
            self._update_settings(machine, settings)
            self.start(machine)
        self.wait_until_healthy()

    def list_members(self) -> list[Member]:
        with self.client() as db:
            return db.cluster.members()

    def get_leader_and_followers(self) -> list[EmulatedMachine]:
        """Return all machines, with the leader's machine first."""

        def is_leader(machine: EmulatedMachine) -> bool:
            with self.client(machine) as db:
                statuses = db.cluster.status()
            return any(
                status.member == status.leader and f"//{machine.address}:" in status.endpoint
                for status in statuses
            )

        leader = wait_for(lambda: next(filter(is_leader, self.machines), None), "leader")
        return [leader, *(machine for machine in self.machines if machine is not leader)]

    def find_health_problem(self) -> str:
        """Describe the first problem that a client sees, or return an empty string if the cluster
        is healthy.

        A healthy cluster has exactly three members, each of which is a voter and can serve a write
        and a read.
        """
        try:
            with self.client(timeout=2) as db:
                members = db.cluster.members()
        except Error as error:
            return f"cannot list the members: {error}"
        if len(members) != 3 or any(member.learner for member in members):
            return f"the members are {[member.name or 'unstarted' for member in members]}"
        for member in members:
            machine = self.find_machine_of_member(member)
            if machine is None:
                return f"no machine has the addresses of {member.name}"
            try:
                with self.client(machine, timeout=2) as db:
                    db.put("/check", member.name)
                    db.get("/check")
            except Error as error:
                return f"{member.name}: {error}"
        return ""

    def find_machine_of_member(self, member: Member) -> EmulatedMachine | None:
        """Return the machine whose address appears in both the peer URLs and the client URLs of a
        member."""
        for machine in self.machines:
            url_lists = (member.peer_urls, member.client_urls)
            if all(any(f"//{machine.address}:" in url for url in urls) for urls in url_lists):
                return machine
        return None

    def wait_until_healthy(self) -> None:
        with suppress(AssertionError):
            wait_for(lambda: not self.find_health_problem(), "healthy cluster", interval=0.2)
            return
        raise AssertionError(self.find_health_problem())

    def tail_logs(self) -> str:
        """Return the last few lines of each member's log, for use in failure messages."""
        tail = (
            f"tail -qn 4 {MEMBER_DIR}/kvorum.log /run/kvorum.service.log 2>/dev/null | cut -c-400"
        )
        return "".join(
            f"{machine}:\n{machine.start(tail).wait().output}" for machine in self.machines
        )

    def close(self) -> None:
        self.network.close()


class KvorumUpCluster(EmulatedMachineCluster):
    """A cluster created by ``kvorum up``, with TLS and authentication. Each member runs in the
    foreground of a terminal."""

    scheme = "https"
    data_dir = f"{MEMBER_DIR}/data"

    def bootstrap(self) -> None:
        command = "kvorum up"
        for _ in range(3):
            command = _wait_for_join_command(self.add_machine().start(command))
        first = self.machines[0]
        self._cacert = self.directory / "authority.pem"
        self._cacert.write_bytes(
            first.get_host_path(f"{MEMBER_DIR}/tls/authority.pem").read_bytes()
        )
        (self._password,) = re.findall(r"password (\w+)", first.commands[-1].output)
        self.wait_until_healthy()

    def start(self, machine: EmulatedMachine) -> TerminalCommand:
        return machine.start("kvorum up")

    def _update_settings(self, machine: EmulatedMachine, settings: Settings) -> None:
        file = machine.get_host_path(f"{MEMBER_DIR}/kvorum.yaml")
        file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | settings))

    def client(self, *machines: EmulatedMachine, timeout: float = 10.0) -> Client:
        return Client(
            self.get_client_urls(machines),
            user="root",
            password=self._password,
            cacert=self._cacert,
            timeout=timeout,
        )


def _wait_for_join_command(up: TerminalCommand) -> str:
    """Wait until the member is ready, and return the join command that it prints."""

    def find_join_command() -> re.Match[str] | None:
        assert up.exit_code is None, up.output
        return re.search(r"(kvorum up --join \S+)\n", up.output)

    return wait_for(find_join_command, "join command", timeout=100)[1]


class EtcdFlagsCluster(EmulatedMachineCluster):
    """A cluster started with etcd's flags, without TLS. Each member runs as a service named
    ``kvorum``. Backups are written to ``archive``."""

    scheme = "http"
    data_dir = MEMBER_DIR
    _UNIT_PATH: Final = "/etc/systemd/system/kvorum.service"

    @property
    def archive(self) -> Path:
        return self.directory / "archive"

    def bootstrap(self) -> None:
        self.archive.mkdir()
        machines = [self.add_machine() for _ in range(3)]
        initial_cluster = ",".join(
            f"{machine.name}=http://{machine.address}:2380" for machine in machines
        )
        for machine in machines:
            initial_settings: Settings = {
                "name": machine.name,
                "initial-advertise-peer-urls": f"http://{machine.address}:2380",
                "initial-cluster": initial_cluster,
            }
            self.install_service(machine, initial_settings)
            self.start(machine)
        self.wait_until_healthy()

    def install_service(
        self, machine: EmulatedMachine, initial_settings: Settings, variables: Iterable[str] = ()
    ) -> None:
        """Write a member's service file. The member's name and initial cluster are taken from
        ``initial_settings`` or ``variables``."""
        machine.get_host_path(self._UNIT_PATH).write_text(" ".join([*variables, "exec kvorum"]))
        defaults: Settings = {
            "data-dir": self.data_dir,
            "listen-client-urls": "http://0.0.0.0:2379",
            "advertise-client-urls": f"http://{machine.address}:2379",
            "listen-peer-urls": "http://0.0.0.0:2380",
            "backup-to": self.archive.as_uri(),
        }
        self._update_settings(machine, defaults | initial_settings)

    def add_machine(self) -> EmulatedMachine:
        machine = super().add_machine()
        self._export_endpoints()
        return machine

    def destroy_machine(self, machine: EmulatedMachine) -> None:
        super().destroy_machine(machine)
        self._export_endpoints()

    def _export_endpoints(self) -> None:
        """Set ETCDCTL_ENDPOINTS on each machine, as in the setup guide. It lists all members,
        starting with the local one."""
        for machine in self.machines:
            ordered = sorted(self.machines, key=lambda other: other is not machine)
            machine.environment["ETCDCTL_ENDPOINTS"] = ",".join(self.get_client_urls(ordered))

    def start(self, machine: EmulatedMachine) -> str:
        return machine.run("systemctl start kvorum")

    def _update_settings(self, machine: EmulatedMachine, settings: Settings) -> None:
        # If a flag is repeated, the last one wins.
        with machine.get_host_path(self._UNIT_PATH).open("a") as unit:
            unit.writelines(
                f" --{name}={shlex.quote(str(value))}" for name, value in settings.items()
            )

    def client(self, *machines: EmulatedMachine, timeout: float = 10.0) -> Client:
        return Client(self.get_client_urls(machines), timeout=timeout)
