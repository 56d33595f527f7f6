"""Decides which address is this node's, and where the members are. No I/O.

A node is its directory. Addresses only say where to look for it: they change, they pass from one
node to another, and a lookup may be outdated. So every result here can be revised later.

- If nodes with their data can reach each other through the list, the cluster returns with the same
  members, however many addresses or ports have changed.
- A node keeps its listed name, and waits while DNS has an old address for it. It takes another
  listed name only if that leads to its machine, and only after a minute, unless it is the
  machine's host name.
- Without a majority, a node accepts a member's new address only if it is in the node's own list,
  and the member no longer responds at the old one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    NodeStatusMessage,
    PeerStatuses,
    get_directory_id,
    list_responses,
)
from kvorum._hosting.autocluster.node_addresses import ResolvedAddress, address_from_peer_url
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._wire.net.urls import is_ip

STALE_DNS_SECONDS: Final = 60.0
"""How long a node waits for its name although another listed name leads to its machine."""


class KnownCluster(NamedTuple):
    """What a node has last learned about its cluster. It limits what the node agrees to restore."""

    id: int = 0
    """The ID of this cluster or of a predecessor, under which it stores its backups."""
    members: tuple[KnownMember, ...] = ()


def choose_address(
    listed: Sequence[ResolvedAddress], stored: str, hostname: str, waited: float
) -> tuple[str, str]:
    """Return this node's entry in the list, or else why it has to wait. Both are empty if it is not
    listed. ``stored`` is its last address, and ``waited`` is in seconds. Raises `SetupError` if
    several entries fit equally well."""
    local = [entry.address for entry in listed if entry.local_ips]
    names = [entry for entry in listed if not is_ip(entry.host)]
    kept = [entry for entry in names if entry.address == stored]
    matching = [entry for entry in names if f"{entry.host}.".startswith(f"{hostname}.")]
    expected = kept + matching if len(matching) == 1 else kept
    for address in (stored, *(entry.address for entry in expected)):
        if address in local:
            return address, ""
    # A name server may still have the old address of this node's name, and may even lead another
    # name to this machine. But the directory may also be a copy, whose original has that name.
    if (kept and not local) or (expected and waited < STALE_DNS_SECONDS):
        return "", (
            f"this instance is {expected[0].host}, but that name resolves to"
            f" {', '.join(expected[0].ips) or 'nothing'} instead of this machine. If that lasts,"
            " update DNS, or pass address="
        )
    if len(local) > 1:
        raise SetupError(
            f"several addresses belong to this machine ({', '.join(local)}): pass the"
            f' address of this instance, such as address="{local[0]}"'
        )
    if not local and (unknown := [entry.host for entry in listed if not entry.ips]):
        return "", f"cannot resolve {', '.join(unknown)}"
    return local[0] if local else "", ""


def choose_listen_host(own: ResolvedAddress, listed: Sequence[ResolvedAddress]) -> str:
    """Return the IP address to listen on. That is a wildcard if the lookup does not show where
    others will connect: behind NAT, with outdated DNS, or with Debian's ``127.0.1.1 NAME``."""
    is_one_machine = all(entry.ips and ip_address(entry.ips[0]).is_loopback for entry in listed)
    for ip in own.local_ips:
        if is_one_machine or own.host in (ip, "localhost") or not ip_address(ip).is_loopback:
            return ip
    return "0.0.0.0"


def make_known_member(name: str, peer_url: str, *, is_learner: bool) -> KnownMember:
    return KnownMember(address_from_peer_url(peer_url), get_directory_id(name), is_learner)


def find_node(member: KnownMember, statuses: PeerStatuses) -> NodeStatusMessage | None:
    """Return the node that has this member's directory. Of several, only the one at the member's
    address counts."""
    listed = statuses.get(member.address)
    if isinstance(listed, NodeStatusMessage) and member.directory in ("", listed.directory):
        return listed
    found = [status for status in list_responses(statuses) if status.directory == member.directory]
    return found[0] if len(found) == 1 else None


def locate(member: KnownMember, statuses: PeerStatuses, view: Sequence[str]) -> KnownMember:
    """Return the member with its current address. No quorum has confirmed a new one, so it must be
    in this node's own list, and the old one must have been tried."""
    node = find_node(member, statuses)
    if node is None or node.address not in view or member.address not in statuses:
        return member
    return KnownMember(node.address, node.directory, member.is_learner)


def find_duplicates(statuses: Iterable[NodeStatusMessage]) -> dict[str, list[str]]:
    """Return the addresses of nodes that have copies of one directory, by its ID."""
    addresses: dict[str, list[str]] = {}
    for status in statuses:
        addresses.setdefault(status.directory, []).append(status.address)
    return {directory: sorted(found) for directory, found in addresses.items() if len(found) > 1}


def learn_cluster(own: NodeStatusMessage, others: PeerStatuses) -> KnownCluster:
    """Return what a node without a member knows after this exchange. Only a quorum can make it
    forget a member, because that one may have the last copy of the data."""
    if own.state.has_member and not own.is_empty:
        return KnownCluster(own.cluster_id, own.known_members)  # the others may be rolled back
    cluster_id, members = own.cluster_id, list(own.known_members)
    for other in list_responses(others):
        if other.state.cluster != own.state.cluster:
            continue
        if other.state.has_member or not cluster_id:
            cluster_id = other.cluster_id or cluster_id
        if other.state.has_member or not members:
            members += other.known_members
    unique = {member.directory or member.address: member for member in members}
    return KnownCluster(cluster_id, tuple(unique.values()))
