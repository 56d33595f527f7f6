"""Finds servers through DNS, for ``--discovery-srv``."""

from __future__ import annotations

import asyncio

from kvorum.commands.tools.errors import Failure
from kvorum.commands.tools.options import Invocation
from kvorum.member.bootstrap.names import Names, client_services


def discover(call: Invocation) -> list[str]:
    """Return the addresses in the SRV records of a domain. With --insecure-discovery=false, omit
    servers without TLS."""
    domain, suffix = call["discovery-srv"], call["discovery-srv-name"]
    try:
        found = client_services(Names(), domain, suffix, plain=call["insecure-discovery"])
        return [str(url) for url in asyncio.run(found)]
    except OSError as error:
        raise Failure(str(error)) from None
