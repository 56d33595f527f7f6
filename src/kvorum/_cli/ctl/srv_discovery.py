"""Finds servers through DNS, for ``--discovery-srv``."""

from __future__ import annotations

import asyncio

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError
from kvorum._member.bootstrap.dns_resolver import DnsResolver, discover_client_urls


def discover_srv_endpoints(invocation: Invocation) -> list[str]:
    """Return the addresses in the SRV records of a domain. With --insecure-discovery=false, omit
    servers without TLS."""
    domain, suffix = invocation["discovery-srv"], invocation["discovery-srv-name"]
    try:
        lookup = discover_client_urls(
            DnsResolver(), domain, suffix, allow_insecure=invocation["insecure-discovery"]
        )
        return [str(url) for url in asyncio.run(lookup)]
    except OSError as error:
        raise CommandError(str(error)) from None
