"""Machines with host names, changing IP addresses and a name server, on a private network.

Each machine has its own network, mount and UTS namespaces, so programs use the system's real
resolver. The network has no link to the outside, and it disappears with the test's process.
"""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from socketserver import DatagramRequestHandler, UDPServer
from typing import Final, ParamSpec, TypeVar

from harness.dns_server import DnsRecords, build_dns_response
from harness.flaky_proxy import FlakyProxy
from harness.forkserver import enter_namespaces, get_fork_server

P = ParamSpec("P")
T = TypeVar("T")

SERVICE_NAME: Final = "app.test"
"""Resolves to the addresses of all machines."""
DNS_LAG_SECONDS: Final = 8.0
"""How long the name server returns the old address after a move. A restart takes less time."""
_SUBNET: Final = "192.0.2"
_ROUTER_IP: Final = f"{_SUBNET}.254"


class _Namespaces:
    """A set of new namespaces, which an idle process keeps alive until ``cleanup`` is closed."""

    def __init__(self, cleanup: ExitStack) -> None:
        command = ["unshare", "--net", "--mount", "--uts", "sh", "-c", "echo; exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        cleanup.enter_context(holder)
        cleanup.callback(holder.kill)
        assert holder.stdout is not None
        assert holder.stdout.readline(), "cannot create namespaces"
        self.pid = holder.pid
        self.run("ip link set lo up")

    def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in these namespaces. Its sockets, threads and processes stay there."""
        with ThreadPoolExecutor(1, initializer=enter_namespaces, initargs=(self.pid,)) as thread:
            return thread.submit(function, *args, **kwargs).result()

    def run(self, *commands: str) -> None:
        self.call(subprocess.run, ["sh", "-ec", "\n".join(commands)], check=True)


class NamedMachine(_Namespaces):
    """A machine with one IP address. It only sees file systems that were mounted before it was
    created."""

    def __init__(self, name: str, allocate_ip: Callable[[], str], cleanup: ExitStack) -> None:
        super().__init__(cleanup)
        self.call(socket.sethostname, name)
        self.name = name
        self.ip = self._stale_ip = ""
        self._stale_until = 0.0
        self._allocate_ip = allocate_ip

    @property
    def published_ip(self) -> str:
        return self._stale_ip if time.monotonic() < self._stale_until else self.ip

    def move(self, dns_lag: float = DNS_LAG_SECONDS) -> None:
        """Change to an unused IP address, which DNS returns after ``dns_lag`` seconds."""
        self._stale_ip, self._stale_until = self.published_ip, time.monotonic() + dns_lag
        self.ip = self._allocate_ip()
        self.run(
            "ip address flush dev eth0",
            f"ip address add {self.ip}/24 dev eth0",
            f"ip route replace default via {_ROUTER_IP}",
        )

    def update_dns(self) -> None:
        """End the lag of the last move."""
        self._stale_until = 0.0


class Lan:
    """The network, and a router that runs its name server. Closing ``cleanup`` removes both."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        get_fork_server()  # later tests also use it, so it must not start on one of the machines
        self._directory, self._cleanup = directory, cleanup
        self._machines: list[NamedMachine] = []
        self._host_numbers = count(1)
        self._router = _Namespaces(cleanup)
        self._router.run(
            # By default, a bridge's MAC address changes when ports are added.
            "ip link add name lan address 02:00:00:00:00:01 up type bridge",
            f"ip address add {_ROUTER_IP}/24 dev lan",
        )
        self._start_name_server()

    def add_machine(self, name: str, *, debian_hosts: bool = True) -> NamedMachine:
        """With ``debian_hosts``, the machine resolves its own name to 127.0.1.1."""
        machine = NamedMachine(name, lambda: f"{_SUBNET}.{next(self._host_numbers)}", self._cleanup)
        files = {
            "hosts": "127.0.0.1 localhost\n" + (f"127.0.1.1 {name}\n" if debian_hosts else ""),
            "resolv.conf": f"nameserver {_ROUTER_IP}\n",
            # Other sources, such as systemd-resolved, would ask the real machine.
            "nsswitch.conf": "hosts: files dns\n",
        }
        for file_name, text in files.items():
            path = self._directory / f"{name}.{file_name}"
            path.write_text(text)
            machine.run(f"mount --no-mtab --bind '{path}' /etc/{file_name}")
        port = f"port{len(self._machines)}"
        self._router.run(
            f"ip link add name {port} type veth peer name eth0 netns {machine.pid}",
            f"ip link set {port} master lan up",
        )
        machine.run("ip link set eth0 up")
        machine.move(dns_lag=0)
        self._machines.append(machine)
        return machine

    def forward_port(self, port: int) -> str:
        """Return an address at which the machines reach this loopback port of the test."""
        proxy = self._router.call(FlakyProxy, port, seed=0, host=_ROUTER_IP)
        return f"{_ROUTER_IP}:{self._cleanup.enter_context(proxy).port}"

    def _get_records(self) -> DnsRecords:
        records = {(f"{one.name}.", "A"): [one.published_ip] for one in self._machines}
        return records | {(f"{SERVICE_NAME}.", "A"): [ip for [ip] in records.values()]}

    def _start_name_server(self) -> None:
        get_records = self._get_records

        class Handler(DatagramRequestHandler):
            def handle(self) -> None:
                self.wfile.write(build_dns_response(self.rfile.read(), get_records()))

        server = self._router.call(UDPServer, (_ROUTER_IP, 53), Handler)
        self._cleanup.enter_context(server)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._cleanup.callback(server.shutdown)
