"""Machines on which an operator's commands can be run exactly as they are printed.

Each machine has its own network, host name, processes, clock and disk (``/var/lib``), so a command
needs no special flags, and cannot reach another machine's member by accident. There is no systemd:
the scripts in ``bin`` stand in for its commands. Everything disappears with the process that made
it.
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

HERE: Final = Path(__file__).parent
FAILPOINTS: Final = 22381
"""The port on which members accept failpoints."""

_NAMESPACES: Final = ("--net", "--mount", "--uts", "--pid", "--cgroup")
_BOOT: Final = """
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
"""There is no name server. Process 1 reaps orphans by ignoring SIGCHLD, and exits when its
input is closed."""
_numbers = itertools.count()


class Command:
    """A shell command in a terminal of its own."""

    def __init__(self, machine: Machine, line: str) -> None:
        self.line = line
        self._output = bytearray()
        self._began = monotonic()
        self.seconds = 0.0
        """How long it ran. Known once it has exited."""
        self._keyboard, terminal = os.openpty()
        # With `exit`, the shell stays. Otherwise nsenter would stop when a member is frozen.
        self._process = subprocess.Popen(
            machine.inside("bash", "-c", f"{line}\nexit"),
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            start_new_session=True,
        )
        os.close(terminal)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with suppress(OSError):  # EIO, once all processes have closed the terminal
            while data := os.read(self._keyboard, 1 << 16):
                self._output += data
        self._process.wait()
        self.seconds = monotonic() - self._began
        os.close(self._keyboard)

    @property
    def output(self) -> str:
        return self._output.decode(errors="replace").replace("\r\n", "\n").replace("\xa0", " ")

    @property
    def code(self) -> int | None:
        """The exit code, or None while it runs."""
        return None if self._reader.is_alive() else self._process.returncode

    def type(self, text: str) -> None:
        os.write(self._keyboard, text.encode())

    def wait(self, timeout: float = 90.0) -> Command:
        self._reader.join(timeout)
        assert self.code is not None, f"`{self.line}` is still running:\n{self.output}"
        return self


class Machine:
    """A running machine, without any software started on it."""

    def __init__(self, name: str, environment: dict[str, str]) -> None:
        self.name = name
        self.address = ""
        self.commands: list[Command] = []
        self.environment = dict(environment)
        boot = ["sh", "-ec", _BOOT.format(name=name)]
        self._power = subprocess.Popen(
            ["unshare", *_NAMESPACES, "--fork", "--kill-child", "--mount-proc", *boot],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._power.stdout is not None
        if self._power.stdout.readline() != b"booted\n":
            self.power_off()
            raise OSError("cannot create namespaces")
        (self.pid,) = _children(self._power.pid)

    def __repr__(self) -> str:
        return self.name

    def inside(self, *words: str) -> list[str]:
        """Return the command that runs another one on this machine."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return ["nsenter", f"--target={self.pid}", *_NAMESPACES, "env", "-i", *variables, *words]

    def start(self, line: str) -> Command:
        """Type a command into a new terminal."""
        self.commands.append(Command(self, line))
        return self.commands[-1]

    def run(self, line: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.start(line).wait()
        assert done.code == 0, f"{self.name}: `{line}` exited with {done.code}:\n{done.output}"
        return done.output

    def path(self, path: str) -> Path:
        """Return where the test finds one of this machine's files."""
        return Path(f"/proc/{self.pid}/root{path}")

    def processes(self) -> list[int]:
        """Return the IDs of the member's processes, as the test sees them."""
        own = os.readlink(f"/proc/{self.pid}/ns/pid")
        found = []
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(folder / "ns/pid") == own and _is_member(folder):
                    found.append(int(folder.name))
        return found

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to all of the member's processes."""
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def set_clock(self, offset: int) -> None:
        """Put the clock this many seconds ahead."""
        with self.path("/run/clock").open("r+b") as file:
            file.write(struct.pack("q", offset))

    def block(self, *matches: str) -> None:
        """Make the firewall drop incoming packets that fit one of these nftables expressions."""
        rules = "".join(f"{match} drop; " for match in matches)
        chain = f"chain input {{ type filter hook input priority 0; iif lo accept; {rules}}}"
        self.run(f"nft 'table inet filter {{ {chain}; }}'")

    def unblock(self) -> None:
        self.run("nft flush ruleset")

    def set_address(self, address: str) -> None:
        self.address = address
        gateway = f"{address.rpartition('.')[0]}.254"
        self.run(
            f"ip addr flush dev eth0 && ip addr add {address}/24 dev eth0"
            f" && ip link set eth0 up && ip route add default via {gateway}"
        )

    def power_off(self) -> None:
        """End all processes, and discard the disk."""
        # Closing sockets keep the network namespace alive, and it would refuse connections.
        if self.address and self._power.poll() is None:
            self.start("ip link set eth0 down").wait()
        self._power.communicate()


def _children(pid: int) -> list[int]:
    found = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=True)
    return [int(word) for word in found.stdout.split()]


def _is_member(process: Path) -> bool:
    program, *words = (process / "cmdline").read_text().split("\0")
    if not Path(program).name.startswith(("python", "kvorum")):
        return False
    return any(
        Path(word).name.partition(" ")[0] == "kvorum" or word.startswith("kvorum.")
        for word in (program, *words[:2])
    )


class Site:
    """Machines on one switch. The test is connected to it, too, as the host ``.254``."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        clock = folder / "clock.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", clock, HERE / "clock.c"], check=True)
        stand_ins = shutil.copytree(HERE / "bin", folder / "bin")
        kept = {name: os.environ[name] for name in ("KVORUM_PLAIN",) if name in os.environ}
        serial = next(_numbers)
        own = f"kvs{os.getpid()}.{serial}"
        self._environment = kept | {
            "SLICE": f"/run/cgroup/{own}.slice",
            "PATH": f"{stand_ins}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": "/run",
            "LANG": "C.UTF-8",
            "TERM": "dumb",
            "LD_PRELOAD": str(clock),
            "GOFAIL_HTTP": f"0.0.0.0:{FAILPOINTS}",
        }
        # Tests that run at the same time almost always get different networks.
        number = (os.getpid() * 5 + serial) % 0x3F00
        self.net = f"10.{64 + (number >> 8)}.{number & 0xFF}"
        self._made: list[Machine] = []
        self._switch = Machine("switch", self._environment)
        self._switch.run("ip link add switch type bridge && ip link set switch up")
        _ip(f"link add {own} type veth peer name test netns {self._switch.pid}")
        _ip(f"addr add {self.net}.254/24 dev {own}")
        _ip(f"link set {own} up")
        self._switch.run("ip link set test master switch up")

    def boot(self) -> Machine:
        """Return a new machine. They are named n1, n2 and so on."""
        number = len(self._made) + 1
        made = Machine(f"n{number}", self._environment)
        self._made.append(made)
        ends = f"eth0 netns {made.pid} type veth peer name {made.name} netns {self._switch.pid}"
        _ip(f"link add {ends}")
        self._switch.run(f"ip link set {made.name} master switch up")
        made.set_address(f"{self.net}.{number}")
        return made

    def close(self) -> None:
        for machine in self._made:
            with suppress(ValueError):  # it is off already
                machine.power_off()
        self._switch.start('rmdir "$SLICE"/*.service "$SLICE"').wait()
        self._switch.power_off()


def _ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True, timeout=30)


@functools.cache
def why_not() -> str:
    """Return why there can be no such machines here, or an empty string."""
    for program in ("cc", "ip", "nft", "nsenter", "pgrep", "unshare"):
        if shutil.which(program) is None:
            return f"no machines of namespaces: {program} is missing"
    try:
        Machine("probe", {}).power_off()
    except OSError as error:
        return f"no machines of namespaces: {error}"
    return ""
