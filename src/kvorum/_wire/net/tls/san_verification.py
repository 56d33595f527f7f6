"""The host names and addresses that a certificate is valid for, and whether its owner connects from
one of them."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from kvorum._common.types import Certificate
from kvorum._wire.net.async_lookup import has_matching_lookup
from kvorum._wire.net.lookup import Address, Lookup, start_lookup, start_reverse_lookup


class PeerSanMismatchError(ConnectionAbortedError):
    """Raised when a member connects from an address that its certificate is not valid for."""


def get_common_name(certificate: Certificate) -> str:
    """Return the certificate's common name; empty if there is none. As in Go, the last one counts
    if there are several."""
    names = [
        value
        for part in certificate.get("subject", ())
        for key, value in part
        if key == "commonName"
    ]
    return names[-1] if names else ""


def get_dns_names(certificate: Certificate) -> list[str]:
    return _get_subject_alt_names(certificate, "DNS")


def get_ip_addresses(certificate: Certificate) -> list[str]:
    """Return the IP addresses that the certificate is valid for, in canonical form."""
    return [_normalize_ip(text) for text in _get_subject_alt_names(certificate, "IP Address")]


def _get_subject_alt_names(certificate: Certificate, kind: str) -> list[str]:
    return [value for key, value in certificate.get("subjectAltName", ()) if key == kind]


def is_valid_for_host(certificate: Certificate, host: str) -> bool:
    """Whether the certificate is valid for this host name or address. A ``*`` matches exactly one
    label, and only the first: ``*.example.com`` matches ``a.example.com``, but not
    ``a.b.example.com``. As in Go, the common name does not count."""
    address = _normalize_ip(host)
    if address:
        return address in get_ip_addresses(certificate)
    labels = host.lower().removesuffix(".").split(".")
    return all(labels) and any(
        _matches_dns_pattern(name, labels) for name in get_dns_names(certificate)
    )


def _matches_dns_pattern(pattern: str, host: list[str]) -> bool:
    labels = pattern.lower().split(".")
    if labels[0] == "*" and len(labels) > 1:
        return labels[1:] == host[1:]
    return labels == host


def _normalize_ip(text: str) -> str:
    """Return an IP address in canonical form, or an empty string if it is not valid. An IPv4-mapped
    IPv6 address (``::ffff:1.2.3.4``) is the same as the IPv4 address."""
    try:
        address = ipaddress.ip_address(text.strip("[]").partition("%")[0])
    except ValueError:
        return ""
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


async def verify_peer_address(certificate: Certificate, address: str) -> None:
    """Raise PeerSanMismatchError unless the certificate is valid for the address: it must contain
    the address, or a host name that has this address. A certificate without addresses and host
    names is valid everywhere.

    As in etcd, a host name matches if either the forward or the reverse lookup says so. Forward
    lookups come first, because names that the cluster uses resolve quickly.
    """
    names, ips = get_dns_names(certificate), get_ip_addresses(certificate)
    if not (names or ips) or _normalize_ip(address) in ips:
        return
    if not names:
        raise PeerSanMismatchError(
            f"x509: certificate is valid for {', '.join(ips)}, not {address}"
        )

    def matches(lookup: Lookup) -> bool:
        if not any(_matches_result(result, names, address) for result in lookup.results):
            return False
        # If the lookup was slow, the other side has probably timed out, and will connect again.
        lookup.expects_retry = True
        return True

    if await has_matching_lookup(_start_lookups(names, address), matches):
        return
    quoted = " ".join(f'"{name}"' for name in names)
    raise PeerSanMismatchError(f'tls: "{address}" does not match any of DNSNames [{quoted}]')


def _start_lookups(names: list[str], address: str) -> Iterator[Lookup]:
    # A wildcard cannot be resolved. Only the reverse lookup can match it.
    yield from (start_lookup(name) for name in names if not name.startswith("*."))
    yield start_reverse_lookup(address)


def _matches_result(result: Address | str, names: list[str], address: str) -> bool:
    """Whether a forward lookup has found the address, or the reverse lookup one of the names."""
    if not isinstance(result, str):
        _, (ip, *_) = result
        return _normalize_ip(ip) == _normalize_ip(address)
    hostname = result.removesuffix(".")
    return any(
        hostname.endswith(pattern[1:]) if pattern.startswith("*.") else hostname == pattern
        for pattern in names
    )
