"""Chooses a member's settings from facts about the machine and the cluster. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from kvorum.client.data import Member
from kvorum.client.settings import parse_endpoint
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home
from kvorum.common.net.urls import EVERYWHERE, URL

MOST_QUOTA: Final = 8 << 30
"""The largest quota that etcd recommends, in bytes. Each new member has to copy all of it."""
KEPT_HISTORY: Final = "1h"
_LOG_ROTATION: Final = '{"maxsize": 50, "maxbackups": 4}'
"""Rotate the log at this size, in megabytes, and keep this number of old files."""
_NOT_IN_NAMES: Final = re.compile(r"[^A-Za-z0-9_.-]+")

_EXPECTED: Final = "expected HOST or HOST:PORT, such as 10.0.0.1:2379 or [fd00::1]:2379, but got"

_HEAD: Final = """\
# This member's settings. `kvorum up` chose them once, and now uses this file like
# `kvorum --config-file`. You can edit it: all flags that `kvorum help` lists are valid keys.
"""


class MemberAddresses(NamedTuple):
    """Where a member listens, and where others can reach it. Members connect to each other on the
    port after the one for clients."""

    listens: URL
    advertised: URL

    @property
    def peer_listens(self) -> URL:
        return _next_port(self.listens)

    @property
    def peer_advertised(self) -> URL:
        return _next_port(self.advertised)


def _next_port(url: URL) -> URL:
    return url.with_port(url.port + 1)


def place(listen: str, advertise: str, found: str, *, tls: bool) -> MemberAddresses:
    """Return the addresses for ``--listen`` and ``--advertise``, each ``HOST`` or ``HOST:PORT``. If
    the flags do not name a host that others can reach, use ``found``. Raises Trouble."""
    listens = _address("--listen", listen, tls=tls)
    if advertise:
        host = advertise
    elif listens.host not in EVERYWHERE:
        host = listens.netloc
    elif found:
        host = f"[{found}]" if ":" in found else found
    else:
        raise Trouble(
            "Cannot determine this machine's address because there is no default route. Pass the"
            " address that other machines can reach, such as --advertise 10.0.0.1, or use only this"
            " machine: --listen 127.0.0.1"
        )
    advertised = _address("--advertise", host, tls=tls)
    # If no port was given, use the one to listen on. Colons in brackets belong to an IPv6 address.
    if ":" not in host.rpartition("]")[2]:
        advertised = advertised.with_port(listens.port)
    return MemberAddresses(listens, advertised)


def _address(flag: str, text: str, *, tls: bool) -> URL:
    try:
        url = parse_endpoint(text, secure=tls)
    except ValueError:
        raise Trouble(f'{flag}: {_EXPECTED} "{text}"') from None
    # The last port is refused because members use the port after this one.
    if url.is_unix or url.is_tls != tls or not 0 < url.port < 65535:
        raise Trouble(f'{flag}: {_EXPECTED} "{text}"')
    return url


def quota(disk: int) -> int:
    """Return the database's quota for a disk of this size, both in bytes. A quarter of the disk
    leaves space for the log, for a copy of the database while it is sent or defragmented, and for
    other files."""
    return min(disk // 4, MOST_QUOTA)


def choose_name(wanted: str, host: str, taken: Collection[str]) -> str:
    """Return a unique name for a member: the value of ``--name``, or one based on the host's name.
    Raises Trouble if the value of ``--name`` is taken."""
    if wanted and wanted in taken:  # members that have not started have no name
        raise Trouble(
            f"The cluster already has a member named {wanted}. Choose another name with --name."
        )
    name = wanted or _NOT_IN_NAMES.sub("-", host.partition(".")[0]) or "kvorum"
    found, number = name, 1
    while found in taken:
        number += 1
        found = f"{name}-{number}"
    return found


def listed(members: Iterable[Member], own: int, name: str) -> str:
    """Return ``--initial-cluster`` for a new member, whose id is ``own``."""
    # A member that has not started yet has no name. etcd requires one for each URL, so use its id.
    return ",".join(
        f"{name if member.id == own else member.name or f'{member.id:x}'}={url}"
        for member in members
        for url in member.peer_urls
    )


def settings(home: Home, name: str, at: MemberAddresses, *, disk: int) -> dict[str, Any]:
    """Return the settings for ``--config-file``, except for those of the cluster."""
    chosen: dict[str, Any] = {
        "name": name,
        "data-dir": home.data,
        "listen-client-urls": str(at.listens),
        "advertise-client-urls": str(at.advertised),
        "listen-peer-urls": str(at.peer_listens),
        "initial-advertise-peer-urls": str(at.peer_advertised),
        "quota-backend-bytes": quota(disk),
        "auto-compaction-retention": KEPT_HISTORY,
        "log-outputs": [home.log],
        "enable-log-rotation": True,
        "log-rotation-config-json": _LOG_ROTATION,
    }
    if at.listens.is_tls:
        pair = {"cert-file": home.certificate, "key-file": home.certificate}
        chosen["client-transport-security"] = pair
        chosen["peer-transport-security"] = {
            **pair,
            "trusted-ca-file": home.authority,
            "client-cert-auth": True,
            # The CA signs only members, and a member may have addresses that it does not know.
            "skip-client-san-verification": True,
        }
    return chosen


def new_cluster(name: str, at: MemberAddresses, token: str) -> dict[str, Any]:
    """Return the settings of a cluster's first member that describe the cluster."""
    return {
        "initial-cluster": f"{name}={at.peer_advertised}",
        # With "new", a member that has lost its data would start empty, without authentication.
        "initial-cluster-state": "existing",
        "initial-cluster-token": token,
    }


def running_cluster(members: str) -> dict[str, Any]:
    """Return the settings of a joining member that describe the cluster."""
    return {"initial-cluster": members, "initial-cluster-state": "existing"}


def render(chosen: dict[str, Any], *, head: str = _HEAD) -> str:
    """Return the text of a file for ``--config-file``."""
    import yaml

    return f"{head}\n{yaml.safe_dump(chosen, sort_keys=False, width=1000)}"
