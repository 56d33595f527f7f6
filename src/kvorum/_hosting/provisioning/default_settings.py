"""Chooses a member's settings from facts about the machine and the cluster. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.net.urls import URL, WILDCARD_TO_LOOPBACK
from kvorum.client.results import Member
from kvorum.client.settings import parse_endpoint

BCRYPT_COST: Final = 4
"""For the users that Kvorum creates. A low cost is safe because the passwords are too long to
guess. With the default cost, each login would take 60 ms of CPU time."""
_LOG_RESERVE_BYTES: Final = 150 << 20
"""A new member's write-ahead log takes two files of 64 MB."""
_LOG_ROTATION: Final = '{"maxsize": 50, "maxbackups": 4}'
"""Rotate the log at this size, in megabytes, and keep this number of old files."""
_INVALID_NAME_CHARS: Final = re.compile(r"[^A-Za-z0-9_.-]+")

_BAD_ADDRESS_MESSAGE: Final = (
    "expected HOST or HOST:PORT, such as 10.0.0.1:2379 or [fd00::1]:2379, but got"
)

UP_HEADER: Final = """\
# This member's settings. `kvorum up` chose them once, and now uses this file like
# `kvorum --config-file`. You can edit it: all flags that `kvorum help` lists are valid keys.
"""
JOIN_HEADER: Final = "# kvorum.embed.join writes this file at every start. Do not edit it.\n"
_SETTINGS_HINT: Final = """\
# The quota, the history to keep and the log level belong to the cluster: see `kvorumctl config`.
"""


class MemberAddresses(NamedTuple):
    """Where a member listens, and where others can reach it. Members connect to each other on the
    port after the one for clients."""

    listen_url: URL
    advertise_url: URL

    @property
    def peer_listen_url(self) -> URL:
        return _with_next_port(self.listen_url)

    @property
    def peer_advertise_url(self) -> URL:
        return _with_next_port(self.advertise_url)


def _with_next_port(url: URL) -> URL:
    return url.with_port(url.port + 1)


def choose_addresses(
    listen: str, advertise: str, detected_host: str, *, tls: bool
) -> MemberAddresses:
    """Return the addresses for ``--listen`` and ``--advertise``, each ``HOST`` or ``HOST:PORT``. If
    the flags do not name a host that others can reach, use ``detected_host``. Raises SetupError."""
    listen_url = _parse_address_flag("--listen", listen, tls=tls)
    if advertise:
        host = advertise
    elif listen_url.host not in WILDCARD_TO_LOOPBACK:
        host = listen_url.netloc
    elif detected_host:
        host = f"[{detected_host}]" if ":" in detected_host else detected_host
    else:
        raise SetupError(
            "Cannot determine this machine's address because there is no default route. Pass the"
            " address that other machines can reach, such as --advertise 10.0.0.1, or use only this"
            " machine: --listen 127.0.0.1"
        )
    advertise_url = _parse_address_flag("--advertise", host, tls=tls)
    # If no port was given, use the one to listen on. Colons in brackets belong to an IPv6 address.
    if ":" not in host.rpartition("]")[2]:
        advertise_url = advertise_url.with_port(listen_url.port)
    return MemberAddresses(listen_url, advertise_url)


def _parse_address_flag(flag: str, text: str, *, tls: bool) -> URL:
    try:
        url = parse_endpoint(text, secure=tls)
    except ValueError:
        raise SetupError(f'{flag}: {_BAD_ADDRESS_MESSAGE} "{text}"') from None
    # The last port is refused because members use the port after this one.
    if url.is_unix or url.is_tls != tls or not 0 < url.port < 65535:
        raise SetupError(f'{flag}: {_BAD_ADDRESS_MESSAGE} "{text}"')
    return url


def describe_missing_space(free_bytes: int, database_bytes: int) -> str:
    """Return why a disk cannot hold a new member; empty if it can. A member needs space for a
    second copy of the database, to receive or defragment it."""
    needed = 2 * database_bytes + _LOG_RESERVE_BYTES
    if free_bytes >= needed:
        return ""
    return (
        f"a member needs {format_byte_size(needed)} of disk space for the cluster's"
        f" {format_byte_size(database_bytes)} of data, but only"
        f" {format_byte_size(free_bytes)} is free"
    )


def choose_member_name(requested: str, host: str, taken: Collection[str]) -> str:
    """Return a unique name for a member: the value of ``--name``, or one based on the host's name.
    Raises SetupError if the value of ``--name`` is taken."""
    if requested and requested in taken:  # members that have not started have no name
        raise SetupError(
            f"The cluster already has a member named {requested}. Choose another name with --name."
        )
    name = requested or _INVALID_NAME_CHARS.sub("-", host.partition(".")[0]) or "kvorum"
    candidate, number = name, 1
    while candidate in taken:
        number += 1
        candidate = f"{name}-{number}"
    return candidate


def format_initial_cluster(members: Iterable[Member], local_id: int, name: str) -> str:
    """Return ``--initial-cluster`` for a new member, whose id is ``local_id``."""
    # A member that has not started yet has no name. etcd requires one for each URL, so use its id.
    return ",".join(
        f"{name if member.id == local_id else member.name or f'{member.id:x}'}={url}"
        for member in members
        for url in member.peer_urls
    )


def build_member_settings(
    member_dir: MemberDir, name: str, addresses: MemberAddresses
) -> dict[str, Any]:
    """Return the settings for ``--config-file``, except for the ``initial-cluster`` settings."""
    settings: dict[str, Any] = {
        "name": name,
        "data-dir": member_dir.data_dir,
        "listen-client-urls": str(addresses.listen_url),
        "advertise-client-urls": str(addresses.advertise_url),
        "listen-peer-urls": str(addresses.peer_listen_url),
        "initial-advertise-peer-urls": str(addresses.peer_advertise_url),
        # etcd ignores unknown keys in this file, so it can still use it.
        "autopilot": True,
        "log-outputs": [member_dir.log_file],
        "enable-log-rotation": True,
        "log-rotation-config-json": _LOG_ROTATION,
    }
    if addresses.listen_url.is_tls:
        key_pair = {"cert-file": member_dir.cert_file, "key-file": member_dir.cert_file}
        settings["client-transport-security"] = key_pair
        settings["peer-transport-security"] = {
            **key_pair,
            "trusted-ca-file": member_dir.ca_cert_file,
            "client-cert-auth": True,
            # The CA signs only members, and a member may have addresses that it does not know.
            "skip-client-san-verification": True,
        }
    return settings


def build_new_cluster_settings(name: str, addresses: MemberAddresses, token: str) -> dict[str, Any]:
    """Return the ``initial-cluster`` settings for the first member of a cluster."""
    return {
        "initial-cluster": f"{name}={addresses.peer_advertise_url}",
        # With "new", a member that has lost its data would start empty, without authentication.
        "initial-cluster-state": "existing",
        "initial-cluster-token": token,
    }


def build_join_settings(initial_cluster: str) -> dict[str, Any]:
    """Return the ``initial-cluster`` settings for a joining member."""
    return {"initial-cluster": initial_cluster, "initial-cluster-state": "existing"}


def render_config_file(settings: dict[str, Any], *, header: str = UP_HEADER) -> str:
    """Return the text of a file for ``--config-file``."""
    import yaml

    return f"{header}{_SETTINGS_HINT}\n{yaml.safe_dump(settings, sort_keys=False, width=1000)}"
