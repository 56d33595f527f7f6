"""A process that connects network namespaces by forwarding packets between TUN devices.

It does not use the ``netem`` kernel module or the ``nft`` tool, because they are often unavailable,
and each change would require starting a process. This switch can instantly cut a link in either
direction, delay packets or drop them.

Run as ``python tun_switch.py FD ADDRESS FD ADDRESS ...``. Each line on stdin is a JSON object that
replaces the entire state:

    {"cut": [[from, to]...], "closed": [[from, to]...], "delay": [min, max], "loss": p}

Hosts are given by index, delays in seconds, and loss as a probability. A closed link blocks new TCP
connections but not established ones. The switch prints ``ok`` once the new state is in effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import json
import os
import random
import socket
import sys
from typing import Any

_MAX_PACKET_BYTES = 65536
_MAX_PACKETS_PER_READ = 64
_MAX_DELAYED_PACKETS = 20_000
"""The capacity of the delay queue. When it is full, packets are dropped, as in a real switch."""


class PacketSwitch:
    """Routes packets by IP address between numbered hosts, each with its own TUN device."""

    def __init__(self, devices: list[int], addresses: list[str], rng: random.Random) -> None:
        self._devices = devices
        self._host_by_address = {
            socket.inet_aton(address): n for n, address in enumerate(addresses)
        }
        self._rng = rng
        self._cut: set[tuple[int, int]] = set()
        self._closed: set[tuple[int, int]] = set()
        self._delay = (0.0, 0.0)
        self._loss = 0.0
        self._delayed: list[tuple[float, int, int, bytes]] = []
        self._sequence = 0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        for index, device in enumerate(devices):
            self._loop.add_reader(device, self._on_readable, index)

    def set_faults(self, state: dict[str, Any]) -> None:
        self._cut = {(source, target) for source, target in state["cut"]}
        self._closed = {(source, target) for source, target in state["closed"]}
        min_delay, max_delay = state["delay"]
        self._delay = (float(min_delay), float(max_delay))
        self._loss = float(state["loss"])

    def _on_readable(self, source: int) -> None:
        for _ in range(_MAX_PACKETS_PER_READ):
            try:
                packet = os.read(self._devices[source], _MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            target = self._host_by_address.get(packet[16:20]) if packet[0] >> 4 == 4 else None
            if target is not None:
                self._forward_packet(source, target, packet)

    def _forward_packet(self, source: int, target: int, packet: bytes) -> None:
        if (source, target) in self._cut or self._rng.random() < self._loss:
            return
        if (source, target) in self._closed and _is_tcp_syn(packet):
            return
        if not self._delay[1]:
            self._deliver_packet(target, packet)
        elif len(self._delayed) < _MAX_DELAYED_PACKETS:
            due = self._loop.time() + self._rng.uniform(*self._delay)
            self._sequence += 1
            heapq.heappush(self._delayed, (due, self._sequence, target, packet))
            self._arm_timer()

    def _arm_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(self._delayed[0][0], self._deliver_due_packets)

    def _deliver_due_packets(self) -> None:
        self._timer = None
        now = self._loop.time()
        while self._delayed and self._delayed[0][0] <= now:
            _, _, target, packet = heapq.heappop(self._delayed)
            self._deliver_packet(target, packet)
        if self._delayed:
            self._arm_timer()

    def _deliver_packet(self, target: int, packet: bytes) -> None:
        # Drop the packet if the device is down or its queue is full.
        with contextlib.suppress(OSError):
            os.write(self._devices[target], packet)


def _is_tcp_syn(packet: bytes) -> bool:
    """Return whether the packet opens a TCP connection (SYN without ACK)."""
    header_length = 4 * (packet[0] & 0x0F)
    return packet[9] == socket.IPPROTO_TCP and packet[header_length + 13] & 0x12 == 0x02


async def main(args: list[str]) -> None:
    devices = [int(arg) for arg in args[::2]]
    for device in devices:
        os.set_blocking(device, False)
    switch = PacketSwitch(devices, args[1::2], random.Random(os.environ.get("KVORUM_TEST_SEED")))
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        switch.set_faults(json.loads(line))
        print("ok", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
