"""Emulated machines on which an operator's commands can be run exactly as printed.

Each machine has its own network, host name, processes, clock and disk (``/var/lib``), so a command
needs no special flags, and cannot reach another machine's member by accident. There is no systemd:
the scripts in ``bin`` replace its commands. The machines are destroyed when the test process exits.
"""

from __future__ import annotations

import functools
import itertools
import os
import shutil
import signal
import struct
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final

from harness.preload_library import build_preload_library

TEST_DIR: Final = Path(__file__).parent
FAILPOINT_PORT: Final = 22381
"""The port on which a member accepts requests to set failpoints."""

_NAMESPACE_FLAGS: Final = ("--net", "--mount", "--uts", "--pid", "--cgroup")
_BOOT_SCRIPT: Final = """
hostname {name}
mount -t tmpfs -o size=1g disk /var/lib
mount -t tmpfs run /run
mount -t tmpfs units /etc/systemd/system
mkdir /run/cgroup
mount -t cgroup2 cgroup /run/cgroup
echo 127.0.0.1 localhost {name} >/run/hosts
mount --bind /run/hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf
head -c 8 /dev/zero >/run/clock
ip link set lo up
echo booted
exec env --ignore-signal=CHLD cat
"""
"""The script that sets up a machine. The machine has no DNS. Its PID 1 reaps orphans by ignoring
SIGCHLD, and exits when its stdin is closed."""
_network_serials = itertools.count()


class TerminalCommand:
    """A shell command that runs in its own pseudo-terminal."""

    def __init__(self, machine: EmulatedMachine, line: str) -> None:
        self.line = line
        self._output = bytearray()
        self._started_at = monotonic()
        self.seconds = 0.0
        """How long the command ran. Set when it exits."""
        self._master_fd, terminal_fd = os.openpty()
        # The trailing `exit` prevents bash from exec'ing the command. If the member were a direct
        # child of nsenter, freezing the member would suspend nsenter too.
        self._process = subprocess.Popen(
            machine.wrap_command("bash", "-c", f"{line}\nexit"),
            stdin=terminal_fd,
            stdout=terminal_fd,
            stderr=terminal_fd,
            start_new_session=True,
        )
        os.close(terminal_fd)
        self._reader = threading.Thread(target=self._read_output, daemon=True)
        self._reader.start()

    def _read_output(self) -> None:
        with suppress(OSError):  # The read fails with EIO once all processes close the terminal.
            while data := os.read(self._master_fd, 1 << 16):
                self._output += data
        self._process.wait()
        self.seconds = monotonic() - self._started_at
        os.close(self._master_fd)

    @property
    def output(self) -> str:
        """The text on the screen, without progress lines that were erased."""
        text = self._output.decode(errors="replace").replace("\r\n", "\n").replace("\xa0", " ")
        return "\n".join(line.rpartition("\r\x1b[K")[2] for line in text.split("\n"))

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the command is running."""
        return None if self._reader.is_alive() else self._process.returncode

    def send_input(self, text: str) -> None:
        os.write(self._master_fd, text.encode())

    def wait(self, timeout: float = 90.0) -> TerminalCommand:
        self._reader.join(timeout)
        assert self.exit_code is not None, f"`{self.line}` is still running:\n{self.output}"
        return self


class EmulatedMachine:
    """A machine emulated with Linux namespaces. Initially, it runs only an init process."""

    def __init__(self, name: str, environment: dict[str, str]) -> None:
        self.name = name
        self.address = ""
        self.commands: list[TerminalCommand] = []
        self.environment = dict(environment)
        boot = ["sh", "-ec", _BOOT_SCRIPT.format(name=name)]
        self._unshare_process = subprocess.Popen(
            ["unshare", *_NAMESPACE_FLAGS, "--fork", "--kill-child", "--mount-proc", *boot],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._unshare_process.stdout is not None
        if self._unshare_process.stdout.readline() != b"booted\n":
            self.power_off()
            raise OSError("cannot create namespaces")
        (self.pid,) = _list_child_pids(self._unshare_process.pid)

    def __repr__(self) -> str:
        return self.name

    def wrap_command(self, *args: str) -> list[str]:
        """Wrap a command so that it runs on this machine."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [
            "nsenter",
            f"--target={self.pid}",
            *_NAMESPACE_FLAGS,
            "env",
            "-i",
            *variables,
            *args,
        ]

    def start(self, line: str) -> TerminalCommand:
        """Start a command in a new terminal."""
        self.commands.append(TerminalCommand(self, line))
        return self.commands[-1]

    def run(self, line: str) -> str:
        """Run a command that must succeed, and return its output."""
        command = self.start(line).wait()
        assert command.exit_code == 0, (
            f"{self.name}: `{line}` exited with {command.exit_code}:\n{command.output}"
        )
        return command.output

    def get_host_path(self, path: str) -> Path:
        """Translate a path on this machine to a path that the test process can open."""
        return Path(f"/proc/{self.pid}/root{path}")

    def list_member_pids(self) -> list[int]:
        """Return the host PIDs of the member's processes."""
        namespace = os.readlink(f"/proc/{self.pid}/ns/pid")
        pids = []
        for proc_dir in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(proc_dir / "ns/pid") == namespace and _is_member_process(proc_dir):
                    pids.append(int(proc_dir.name))
        return pids

    def signal_member(self, signum: signal.Signals) -> None:
        """Send a signal to all of the member's processes."""
        for pid in self.list_member_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signum)

    def set_clock_offset(self, offset: int) -> None:
        """Set the clock ``offset`` seconds ahead of the real time."""
        with self.get_host_path("/run/clock").open("r+b") as file:
            file.write(struct.pack("q", offset))

    def block_traffic(self, *matches: str) -> None:
        """Drop incoming packets that match any of these nftables expressions."""
        rules = "".join(f"{match} drop; " for match in matches)
        chain = f"chain input {{ type filter hook input priority 0; iif lo accept; {rules}}}"
        self.run(f"nft 'table inet filter {{ {chain}; }}'")

    def clear_firewall(self) -> None:
        self.run("nft flush ruleset")

    def set_address(self, address: str) -> None:
        self.address = address
        gateway = f"{address.rpartition('.')[0]}.254"
        self.run(
            f"ip addr flush dev eth0 && ip addr add {address}/24 dev eth0"
            f" && ip link set eth0 up && ip route add default via {gateway}"
        )

    def power_off(self) -> None:
        """Kill all processes, and discard the disk."""
        # Take the link down first, so that the machine becomes unreachable. Otherwise, lingering
        # sockets would keep its network namespace alive, and peers would get "connection refused".
        if self.address and self._unshare_process.poll() is None:
            self.start("ip link set eth0 down").wait()
        self._unshare_process.communicate()


def _list_child_pids(pid: int) -> list[int]:
    result = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=True)
    return [int(child) for child in result.stdout.split()]


def _is_member_process(proc_dir: Path) -> bool:
    executable, *args = (proc_dir / "cmdline").read_text().split("\0")
    if not Path(executable).name.startswith(("python", "kvorum")):
        return False
    return any(
        Path(arg).name.partition(" ")[0] == "kvorum" or arg.startswith("kvorum.")
        for arg in (executable, *args[:2])
    )


class EmulatedNetwork:
    """A switch that connects emulated machines. The test process is connected as host ``.254``."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        clock = build_preload_library(TEST_DIR / "clock.c", directory)
        fake_bin = shutil.copytree(TEST_DIR / "bin", directory / "bin")
        inherited = {
            name: os.environ[name] for name in ("KVORUM_NO_EXTENSIONS",) if name in os.environ
        }
        serial = next(_network_serials)
        interface = f"kvs{os.getpid()}.{serial}"
        self._environment = inherited | {
            "SLICE": f"/run/cgroup/{interface}.slice",
            "PATH": f"{fake_bin}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": "/run",
            "LANG": "C.UTF-8",
            "TERM": "dumb",
            "LD_PRELOAD": str(clock),
            "GOFAIL_HTTP": f"0.0.0.0:{FAILPOINT_PORT}",
        }
        # Tests that run at the same time almost always get different networks.
        number = (os.getpid() * 5 + serial) % 0x3F00
        self.subnet = f"10.{64 + (number >> 8)}.{number & 0xFF}"
        self._machines: list[EmulatedMachine] = []
        self._switch = EmulatedMachine("switch", self._environment)
        self._switch.run("ip link add switch type bridge && ip link set switch up")
        _run_ip(f"link add {interface} type veth peer name test netns {self._switch.pid}")
        _run_ip(f"addr add {self.subnet}.254/24 dev {interface}")
        _run_ip(f"link set {interface} up")
        self._switch.run("ip link set test master switch up")

    def boot_machine(self) -> EmulatedMachine:
        """Boot a new machine. Machines are named n1, n2 and so on."""
        number = len(self._machines) + 1
        machine = EmulatedMachine(f"n{number}", self._environment)
        self._machines.append(machine)
        veth_pair = (
            f"eth0 netns {machine.pid} type veth peer name {machine.name} netns {self._switch.pid}"
        )
        _run_ip(f"link add {veth_pair}")
        self._switch.run(f"ip link set {machine.name} master switch up")
        machine.set_address(f"{self.subnet}.{number}")
        return machine

    def close(self) -> None:
        for machine in self._machines:
            with suppress(ValueError):  # The machine may already be powered off.
                machine.power_off()
        self._switch.start('rmdir "$SLICE"/*.service "$SLICE"').wait()
        self._switch.power_off()


def _run_ip(args: str) -> None:
    subprocess.run(["ip", *args.split()], check=True, timeout=30)


@functools.cache
def get_skip_reason() -> str:
    """Return why machines cannot be emulated on this host, or an empty string if they can."""
    for executable in ("cc", "ip", "nft", "nsenter", "pgrep", "unshare"):
        if shutil.which(executable) is None:
            return f"cannot emulate machines: {executable} is missing"
    try:
        EmulatedMachine("probe", {}).power_off()
    except OSError as error:
        return f"cannot emulate machines: {error}"
    return ""
