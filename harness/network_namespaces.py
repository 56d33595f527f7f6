"""A test-controlled network with one Linux network namespace per member.

Members reach each other through TUN devices (`tun_switch`). The test reaches each member through a
separate veth pair. Injected faults never affect those pairs, so the test can see how a partitioned
member responds to clients.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import itertools
import json
import os
import struct
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.polling import HANG_SECONDS

_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x0001 | 0x1000
_NAMESPACE_PREFIX = "kvchaos"
_network_ids = itertools.count()


@dataclass(frozen=True, slots=True)
class NamespaceHost:
    """A member's network namespace and its two IP addresses. The test connects to one address, and
    the other members connect to the other."""

    namespace: str
    client_ip: str
    peer_ip: str


class NamespaceNetwork:
    """A network of ``count`` hosts, numbered from 0. It exists until `close` is called or the
    process exits."""

    def __init__(self, count: int) -> None:
        delete_stale_namespaces()
        serial = next(_network_ids)
        self._serial = f"{os.getpid()}-{serial}"
        # Pick a 10.x.y.0/24 subnet that concurrent tests are unlikely to be using.
        subnet_index = (os.getpid() * 7 + serial) % 0x7F00
        self._subnet = f"10.{128 + (subnet_index >> 8)}.{subnet_index & 0xFF}"
        self.hosts: list[NamespaceHost] = []
        self._devices: list[int] = []
        self._switch: subprocess.Popen[bytes] | None = None
        self.cut: set[tuple[int, int]] = set()
        self.closed: set[tuple[int, int]] = set()
        self.delay = (0.0, 0.0)
        self.loss = 0.0
        try:
            for index in range(count):
                self._add_host(index)
            self._start_switch_process()
        except BaseException:
            self.close()
            raise

    # Setup

    def _add_host(self, index: int) -> None:
        namespace = f"{_NAMESPACE_PREFIX}-{self._serial}-{index}"
        test_ip, host_ip = (f"{self._subnet}.{4 * index + offset}" for offset in (1, 2))
        host = NamespaceHost(namespace, host_ip, f"{self._subnet}.{201 + index}")
        veth_name = f"kv{self._serial}{index}".replace("-", ".")[:15]
        _run_ip_command("netns", "add", namespace)
        self.hosts.append(host)
        _run_ip_command(
            "link", "add", veth_name, "type", "veth", "peer", "name", "test", "netns", namespace
        )
        _run_ip_command("addr", "add", f"{test_ip}/30", "dev", veth_name)
        _run_ip_command("link", "set", veth_name, "up")
        self._create_tun_device(index, namespace)
        for device, address in (
            ("lo", None),
            ("test", f"{host_ip}/30"),
            ("peers", f"{host.peer_ip}/29"),
        ):
            if address:
                _run_ip_command("-n", namespace, "addr", "add", address, "dev", device)
            _run_ip_command("-n", namespace, "link", "set", device, "up")

    def _create_tun_device(self, index: int, namespace: str) -> None:
        """Create a TUN device and move it into the namespace. The device's file descriptor stays
        open in this process."""
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
        self._devices.append(device)
        name = f"kt{self._serial}{index}".replace("-", ".")[:15]
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", name.encode(), _IFF_TUN_NO_PI))
        _run_ip_command("link", "set", name, "netns", namespace)
        _run_ip_command("-n", namespace, "link", "set", name, "name", "peers")

    def _start_switch_process(self) -> None:
        args: list[str] = []
        for device, host in zip(self._devices, self.hosts, strict=True):
            args += [str(device), host.peer_ip]
        script = Path(__file__).with_name("tun_switch.py")
        self._switch = subprocess.Popen(
            [sys.executable, str(script), *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=self._devices,
        )
        for device in self._devices:
            os.close(device)
        self._devices = []
        self._send_state_to_switch()

    def limit_tcp_retransmit_timeout(self) -> None:
        """Cap the TCP retransmission timeout at 1 s, if the kernel supports it.

        Without the cap, exponential backoff keeps etcd's connections stalled after a partition
        heals, for about as long as the partition lasted.
        """
        args = ["sysctl", "-q", "-w", "net.ipv4.tcp_rto_max_ms=1000"]
        for host in self.hosts:
            subprocess.run(
                make_netns_command(host.namespace, args), check=False, capture_output=True
            )

    # Fault injection

    def _send_state_to_switch(self) -> None:
        assert self._switch is not None
        assert self._switch.stdin is not None
        assert self._switch.stdout is not None
        state = {
            "cut": sorted(self.cut),
            "closed": sorted(self.closed),
            "delay": self.delay,
            "loss": self.loss,
        }
        self._switch.stdin.write(json.dumps(state).encode() + b"\n")
        self._switch.stdin.flush()
        response = self._switch.stdout.readline()
        assert response == b"ok\n", f"unexpected response from the switch: {response!r}"

    def set_faults(
        self,
        *,
        cut: Iterable[tuple[int, int]] = (),
        closed: Iterable[tuple[int, int]] = (),
        delay: tuple[float, float] = (0.0, 0.0),
        loss: float = 0.0,
    ) -> None:
        """Set the network faults, replacing any that were set before.

        ``cut`` and ``closed`` contain (source, target) links. A cut link drops all packets, while a
        closed link only blocks new connections.
        """
        self.cut, self.closed = set(cut), set(closed)
        self.delay, self.loss = delay, loss
        self._send_state_to_switch()

    def heal(self) -> None:
        self.set_faults()

    def close(self) -> None:
        switch, self._switch = self._switch, None
        if switch is not None:
            switch.kill()
            switch.wait()
            for pipe in (switch.stdin, switch.stdout):
                if pipe is not None:
                    with contextlib.suppress(OSError):
                        pipe.close()
        for device in self._devices:
            os.close(device)
        for host in self.hosts:
            subprocess.run(["ip", "netns", "del", host.namespace], check=False)
        self.hosts, self._devices = [], []


def make_netns_command(namespace: str, command: Sequence[str]) -> list[str]:
    """Wrap a command so that it runs in a namespace, without an intermediate process."""
    return ["ip", "netns", "exec", namespace, *command]


def make_bidirectional_links(host: int, *others: int) -> set[tuple[int, int]]:
    return {(host, other) for other in others} | {(other, host) for other in others}


def delete_stale_namespaces() -> None:
    """Delete namespaces left behind by processes that died without cleaning up."""
    for line in _run_ip_command("netns", "list").splitlines():
        name = line.partition(" ")[0]
        parts = name.split("-")
        if (
            parts[0] == _NAMESPACE_PREFIX
            and len(parts) == 4
            and not Path(f"/proc/{parts[1]}").exists()
        ):
            _run_ip_command("netns", "del", name)


@functools.cache
def get_netns_skip_reason() -> str:
    """Return why network namespaces are unavailable, or an empty string if they work."""
    try:
        NamespaceNetwork(1).close()
    except FileNotFoundError as error:
        return f"network namespaces are unavailable: {error.filename} is missing"
    except OSError as error:
        return f"network namespaces are unavailable: {error}"
    except subprocess.CalledProcessError as error:
        return f"network namespaces are unavailable: {error.stderr.strip()}"
    return ""


def _run_ip_command(*args: str) -> str:
    result = subprocess.run(
        ["ip", *args], capture_output=True, text=True, check=True, timeout=HANG_SECONDS
    )
    return result.stdout
