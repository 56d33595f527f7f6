"""Real members behind relays, and the faults that they suffer."""

from __future__ import annotations

import ctypes
import random
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from harness.certificates import CertificateAuthority
from harness.flaky_proxy import FlakyProxy
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import start_members
from harness.slow_dns import patch_resolver
from kvorum import Client, Error

MAX_FAULT_SECONDS: Final = 4.0
"""Longer than the clients' timeouts, leases and tokens."""
REVISION_BUMP: Final = 1_000_000
"""How far a restore goes back. Clients can only notice it until the store has caught up."""
FAULTS: Final = (
    *("kill", "pause", "isolation", "lag", "late requests", "late responses", "lost responses"),
    *("dead connections", "slow lookups", "compaction", "revoked tokens"),
    *("paused client", "pause in handshake"),
)
_FLAGS: Final = ("--bcrypt-cost=4", "--auth-token-ttl=3", "--unsafe-no-fsync")


class FaultyCluster:
    """Clients reach each member by name, with TLS, through a relay.
    The other members use a relay, too."""

    def __init__(
        self, stack: ExitStack, binary: Path, directory: Path, *, size: int, has_password: bool
    ) -> None:
        self._factory = MemberFactory(directory)
        self._binary, self._snapshot = binary, directory / "snapshot.db"
        self.login: dict[str, Any] = {"user": "root", "password": "pw"} if has_password else {}
        self.injected: Counter[str] = Counter()
        self.members = [self._factory(binary, name=f"m{n}", flags=_FLAGS) for n in range(size)]
        self.ca = CertificateAuthority(directory / "ca")
        self._ports = [free_port() for _ in self.members]
        self.relays = [stack.enter_context(FlakyProxy(port, 0)) for port in self._ports]
        self.block_event_loops: Callable[[], object] = lambda: None
        """Keeps the clients' event loops busy until their connection attempts have timed out."""
        self._peer_relays = [stack.enter_context(FlakyProxy(m.peer_port, 0)) for m in self.members]
        self._resolver = stack.enter_context(patch_resolver())
        stack.callback(self._factory.close)
        self.endpoints = [f"m{n}.test:{relay.port}" for n, relay in enumerate(self.relays)]
        self._peer_urls = [f"http://127.0.0.1:{relay.port}" for relay in self._peer_relays]

    def start(self, *flags: str) -> None:
        self._save_snapshot()
        for number, member in enumerate(self.members):
            self._resolver.respond(f"{member.name}.test")
            member.initial_cluster = ",".join(f"m{n}={u}" for n, u in enumerate(self._peer_urls))
            relayed = f"https://127.0.0.1:{self._ports[number]}"
            pair = self.ca.issue(member.name, [f"{member.name}.test", "127.0.0.1"])
            member.flags += [
                f"--cert-file={pair.cert}",
                f"--key-file={pair.key}",
                f"--listen-client-urls=http://{member.endpoint},{relayed}",
                f"--advertise-client-urls=https://{self.endpoints[number]}",
                f"--initial-advertise-peer-urls={self._peer_urls[number]}",
                *flags,
            ]
        self.restore(f"--bump-revision={REVISION_BUMP}", "--mark-compacted")

    def _save_snapshot(self) -> None:
        member = self._factory(self._binary, flags=_FLAGS).start()
        with Client(member.endpoint, timeout=60, **self.login) as db:
            db.put("first", "")
            if self.login:
                db.auth.add_user("root", password="pw")
                db.auth.grant_role("root", "root")
                db.auth.enable()
        user = ["--user=root:pw"] if self.login else []
        self._run_tool("ctl", f"--endpoints={member.endpoint}", *user, "snapshot", "save")
        member.kill()

    def _run_tool(self, suffix: str, *arguments: str) -> None:
        command = [f"{self._binary}{suffix}", *arguments, self._snapshot]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def restore(self, *flags: str) -> None:
        """Replace all data with the first snapshot."""
        for member in self.members:
            if member.running:
                member.kill()
        for member, url in zip(self.members, self._peer_urls, strict=True):
            shutil.rmtree(member.data_dir, ignore_errors=True)
            self._run_tool(
                *("utl", "snapshot", "restore", *flags),
                f"--name={member.name}",
                f"--data-dir={member.data_dir}",
                f"--initial-cluster={member.initial_cluster}",
                f"--initial-advertise-peer-urls={url}",
            )
        start_members(self.members)

    def connect_directly(self, timeout: float = 30) -> Client:
        return Client([member.endpoint for member in self.members], timeout=timeout, **self.login)

    def inject_faults(self, seconds: float, rng: random.Random) -> None:
        """Start overlapping faults for this long, and end all of them."""
        ends_at, calm = time.monotonic() + seconds, rng.choice([0.3, 0.7, 1.5])
        active: dict[tuple[str, int], tuple[float, Callable[[], object]]] = {}
        while (now := time.monotonic()) < ends_at:
            for fault in [fault for fault, (until, _) in active.items() if until < now]:
                active.pop(fault)[1]()
            fault = rng.choice(FAULTS), rng.randrange(len(self.members))
            duration, strength = rng.uniform(0, MAX_FAULT_SECONDS), rng.random()
            if fault not in active and self._is_possible(*fault):
                print(f"{now:.2f}: {fault[0]} at m{fault[1]} for {duration:.1f} s")
                with suppress(Error):  # some faults need a majority
                    active[fault] = now + duration, self._start_fault(*fault, strength)
                    self.injected[fault[0]] += 1
            time.sleep(rng.uniform(0, 2 * calm))
        for _, end_fault in active.values():
            end_fault()
        for relay in self.relays:
            relay.clear_faults()

    def interrupt_service(self, rng: random.Random) -> None:
        """Let all members fail at once."""
        numbers = range(len(self.members))
        endings = [self._start_fault(rng.choice(["kill", "pause"]), n, 0) for n in numbers]
        self.injected["outage"] += 1
        time.sleep(MAX_FAULT_SECONDS)
        for end_fault in endings:
            end_fault()

    def _end_pause(self, member: MemberProcess) -> None:
        """When a deposed leader of etcd 3.7 resumes, it can revoke leases that its successor has
        renewed. No client can then prevent two holders, so etcd's members restart instead."""
        if self._binary.name == "etcd" and len(self.members) > 1:
            member.kill()
            member.spawn()
        else:
            member.resume()

    def _isolate(self, number: int) -> Callable[[], object]:
        """Cut a member off from its peers, but not from clients. Its requests contain its URL."""
        stack = ExitStack()
        for index, relay in enumerate(self._peer_relays):
            text = b"" if index == number else self._peer_urls[number].encode()
            relay.blocked.append(text)
            stack.callback(relay.blocked.remove, text)
        return stack.close

    def pause_in_next_handshake(self, relay: FlakyProxy) -> None:
        """The client then finds the response, and the end of its time, at the same moment."""

        def pause() -> None:
            relay.before_first_response = lambda: None
            self.block_event_loops()

        relay.before_first_response = pause
        relay.close_connections()

    def _is_possible(self, kind: str, number: int) -> bool:
        if kind in ("kill", "pause"):
            return self.members[number].serving
        return kind != "revoked tokens" or bool(self.login)

    def _start_fault(self, kind: str, number: int, strength: float) -> Callable[[], object]:
        """Return the function that ends the fault."""
        member, relay = self.members[number], self.relays[number]
        match kind:
            case "kill":
                member.kill()
                return member.spawn
            case "pause":
                member.pause()
                return partial(self._end_pause, member)
            case "isolation":
                return self._isolate(number)
            case "lag":
                return _set_temporarily(self._peer_relays[number], "delay", strength)
            case "late requests":
                return _set_temporarily(relay, "request_delay", 2 * strength)
            case "late responses":
                return _set_temporarily(relay, "delay", 2 * strength)
            case "lost responses":
                return _set_temporarily(relay, "disconnect_rate", strength / 3)
            case "dead connections":
                relay.silence_connections()
            case "slow lookups":
                self._resolver.stall(f"{member.name}.test")
                return partial(self._resolver.respond, f"{member.name}.test")
            case "paused client":
                # This keeps the GIL, so it stops all threads, like a debugger or a busy machine.
                ctypes.PyDLL(None).usleep(int(1e6 * MAX_FAULT_SECONDS * strength))
            case "pause in handshake":
                self.pause_in_next_handshake(relay)
            case "compaction":
                with self.connect_directly(0.5) as db:
                    db.cluster.compact(db.revision())
            case "revoked tokens":
                with self.connect_directly(0.5) as db:
                    db.auth.change_password("root", "pw")
        return lambda: None


def _set_temporarily(relay: FlakyProxy, name: str, value: float) -> Callable[[], None]:
    setattr(relay, name, value)
    return partial(setattr, relay, name, 0.0)
