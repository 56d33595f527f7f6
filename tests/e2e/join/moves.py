"""Moves instances of ``embed.join`` to other addresses, and checks the members afterwards."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from harness.named_machines import Lan
from harness.polling import wait_for
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import (
    TIMEOUT_SECONDS,
    WriterAppProcess,
    WriterFactory,
    allocate_addresses,
)

HOST_NAMES = ("web1", "web2", "web3")


def create_on_loopback(
    factory: WriterFactory, count: int = 3, **settings: Any
) -> list[WriterAppProcess]:
    addresses = allocate_addresses(count)
    return [factory(instances=addresses, address=one, **settings) for one in addresses]


def create_on_lan(
    factory: WriterFactory, lan: Lan, *, debian_hosts: bool = True, **settings: Any
) -> list[WriterAppProcess]:
    """By default, the instances are listed by host name. None is given its own address."""
    machines = [lan.add_machine(name, debian_hosts=debian_hosts) for name in HOST_NAMES]
    return [factory(machine=one, **{"instances": HOST_NAMES} | settings) for one in machines]


def assign_addresses(writers: list[WriterAppProcess], addresses: Sequence[str]) -> None:
    for writer, address in zip(writers, addresses, strict=True):
        writer.settings |= {"instances": addresses, "address": address}


def _list_voters(writer: WriterAppProcess) -> dict[tuple[str, ...], int]:
    """Return the voters' IDs by their client and peer URLs; empty without a majority."""
    output = writer.call(run_ctl, writer.member_dir, "kvorumctl member list -w json", code=None)
    members = json.loads(output)["members"] if output.startswith('{"header"') else []
    return {
        (*member.get("clientURLs", ()), *member["peerURLs"]): member["ID"]
        for member in members
        if not member.get("isLearner")
    }


def wait_for_members(
    writers: list[WriterAppProcess], ids: Sequence[int] = (), addresses: Sequence[str] = ()
) -> list[int]:
    """Wait until ``member list`` shows exactly these addresses, by default the instances', and
    these ``ids`` if there are any. Return the IDs in the order of the addresses."""
    expected, voters = [], {}
    for address in addresses or [writer.address for writer in writers]:
        host, port = address.split(":")
        expected.append((f"https://{address}", f"https://{host}:{int(port) + 1}"))

    def is_listed() -> bool:
        nonlocal voters
        voters = _list_voters(writers[0])
        if ids:
            return voters == dict(zip(expected, ids, strict=True))
        return set(voters) == set(expected)

    try:
        wait_for(is_listed, f"members {ids} at {expected}", timeout=TIMEOUT_SECONDS, interval=1)
    finally:
        print(voters)
    return [voters[urls] for urls in expected]
