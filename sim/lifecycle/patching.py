"""Connects the real code of nodes and of ``kvorumctl recover`` to a simulated world."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from types import SimpleNamespace as Fake
from typing import Any, Final

from kvorum.autocluster import __main__ as node_main
from kvorum.autocluster import (
    founding,
    identity,
    inspection,
    local_node,
    membership_controller,
    membership_policy,
    monitors,
    node_addresses,
    standby,
    status_exchange,
)
from kvorum.cli.ctl import recover
from kvorum.provisioning import archive_restore, successor
from sim.lifecycle import node_io
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.member_io import MemberIO
from sim.lifecycle.members import Client, Members
from sim.lifecycle.node_io import ignore
from sim.lifecycle.world import DEBIAN_LOOPBACK, World

_MODULES: Final = (
    *(node_main, founding, identity, inspection, local_node, membership_controller, monitors),
    *(membership_policy, node_addresses, standby, status_exchange, recover, archive_restore),
    successor,
)
_make_address_list: Final = cache(node_addresses.NodeAddressList)
_CACHED: Final = {
    "peer_url_for": cache(node_addresses.peer_url_for),
    "address_from_peer_url": cache(node_addresses.address_from_peer_url),
    "make_known_member": cache(identity.make_known_member),
    "NodeAddressList": lambda entries, *rest: _make_address_list(tuple(entries), *rest),
}
"""Parsing addresses would take most of the time."""
_IGNORED: Final = (
    *("install_ca", "TlsCredentials", "TlsConfig"),
    *("prepare_for_new_member", "monitor_backups", "_print", "_describe_loss"),
)


@contextmanager
def patch_nodes(members: Members, archive: Archive, checker: Checker) -> Iterator[None]:
    world, member_io = members.world, MemberIO(members, archive, checker)
    controller_class = membership_controller.MembershipController

    def make_controller(node: local_node.LocalNode) -> object:
        checker.on_member_start(world.process)
        return controller_class(node)

    fakes: dict[str, Any] = {
        **_CACHED,
        **dict.fromkeys(_IGNORED, ignore),
        **_make_system_fakes(world),
        "AttachedAppProcesses": partial(node_io.Application, world),
        "NodeDirectory": partial(node_io.Directory, world, checker),
        "RecoveryFiles": partial(node_io.Directory, world, checker),
        "NodeStatusExchanger": partial(node_io.Exchanger, world),
        "StatusClient": partial(node_io.StatusClient, world),
        "FixedEndpointClient": partial(Client, members),
        "MembershipController": make_controller,
        "DerivedCredentials": lambda secret: Fake(password=secret, signing_key=Fake(public_key="")),
        "hash_password": lambda password, _: password,
        "list_ended_leases": lambda _: [],
        "choose_initial_settings": lambda _: {},
        "load_member_config": lambda _: Fake(backup_to=""),
        "plan_restore": archive.plan_restore,
        **{name: getattr(member_io, name) for name in vars(MemberIO) if not name.startswith("_")},
    }
    with ExitStack() as stack:
        for name, fake in fakes.items():
            modules = [module for module in _MODULES if name in vars(module)]
            assert modules, f"nothing uses {name} any more"
            for module in modules:
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, fake)
        yield


def _make_system_fakes(world: World) -> dict[str, Any]:
    rng = world.rng

    def get_hostname() -> str:
        return world.process.machine.name if world.scenario.has_listed_hostnames else "container"

    return {
        # Polling more slowly than a real node saves time, and varies the order of events.
        "time": Fake(
            monotonic=lambda: world.now,
            sleep=lambda seconds: world.sleep(max(seconds, rng.uniform(0.3, 2))),
        ),
        "os": Fake(_exit=world.exit),
        "socket": Fake(gethostname=get_hostname),
        "secrets": Fake(token_hex=lambda size: rng.randbytes(size).hex()),
        "asyncio": Fake(run=ignore),
        "lg": Fake(info=ignore, warn=lambda text, **fields: world.trace(f"{text} {fields}")),
        "process_setup": Fake(configure_signals=ignore),
        "peer_locator": Fake(),
        "ThreadPoolExecutor": lambda _: nullcontext(Fake(map=map)),
        "start_thread_with_restarts": lambda _, *call: world.scheduler.spawn(world.process, *call),
        "start_lookup": partial(node_io.Lookup, world),
        "is_local_address": lambda ip: ip in (world.process.machine.ip, DEBIAN_LOOPBACK),
        "find_source_address": lambda _: f"{world.process.machine.ip}:2379",
    }
