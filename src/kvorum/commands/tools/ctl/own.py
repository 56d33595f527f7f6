"""Uses the member that ``kvorum up`` created on this machine, unless other servers are given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvorum.commands.tools.options import Invocation
from kvorum.commands.up.home import MEMBERS, home_here, read_variables

_SERVERS: Final = frozenset(
    (
        "auth-jwt-token",
        "cacert",
        "cert",
        "discovery-srv",
        "endpoints",
        "insecure-skip-tls-verify",
        "insecure-transport",
        "key",
    )
)
OTHER_MEMBERS: Final = "other members"
"""The entry of `Invocation.given` that has the other members' URLs from the file. It is not a flag.
Only ``doctor`` uses it."""
_WHO: Final = frozenset(("password", "user"))


def add_own_member(call: Invocation, environ: Mapping[str, str]) -> None:
    """Set flags from the member's file. If a flag or a variable specifies a server, nothing is set,
    because the password in the file must not be sent to other servers."""
    if _SERVERS.intersection(call.given):
        return
    skipped = _WHO if _WHO.intersection(call.given) else frozenset[str]()
    variables = read_variables(home_here(environ).access_file)
    for flag in call.path[0].shared:
        value = variables.get(f"ETCDCTL_{flag.name.upper()}")
        if value and flag.name not in skipped:
            call.given[flag.name] = flag.read(value)
    call.given[OTHER_MEMBERS] = [url for url in variables.get(MEMBERS, "").split(",") if url]
