"""Uses the member that ``kvorum up`` created on this machine, unless other servers are given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure
from kvorum.commands.tools.options import Invocation
from kvorum.commands.up.home import MEMBERS, home_here, read_variables
from kvorum.common.memberdir import DIR_VARIABLE, read_access

_SERVERS: Final = frozenset(("discovery-srv", "endpoints"))
_SECURITY: Final = frozenset(
    ("auth-jwt-token", "cacert", "cert", "insecure-skip-tls-verify", "insecure-transport", "key")
)
_LOGIN: Final = frozenset(("password", "user"))
_IDENTITY: Final = _LOGIN | {"auth-jwt-token", "cert"}
OTHER_MEMBERS: Final = "other members"
"""The entry of `Invocation.given` that has the other members' URLs from the file. It is not a flag.
Only ``doctor`` uses it."""


def add_own_member(call: Invocation, environ: Mapping[str, str]) -> None:
    """Set the remaining flags from the member's file. If a flag or a variable specifies a server,
    nothing is set, because the password in the file must not be sent to other servers. Raises
    Failure if ``KVORUM_DIR`` is set, and cannot be used."""
    if _SERVERS.intersection(call.given):
        return
    if DIR_VARIABLE in environ:
        try:
            variables = read_access(environ[DIR_VARIABLE])
        except ValueError as error:
            raise Failure(str(error), BAD_ARGUMENTS) from None
    elif "ETCDCTL_ENDPOINTS" in environ:
        raise Failure("ETCDCTL_ENDPOINTS is set, but empty", BAD_ARGUMENTS)
    elif _SECURITY.intersection(call.given):
        return  # as with etcdctl, these are meant for the default server
    else:
        variables = read_variables(home_here(environ).access_file)
    skipped = {*call.given, *(_LOGIN if _IDENTITY.intersection(call.given) else ())}
    for flag in call.path[0].shared:
        value = variables.get(f"ETCDCTL_{flag.name.upper()}")
        if value and flag.name not in skipped:
            call.given[flag.name] = flag.read(value)
    call.given[OTHER_MEMBERS] = [url for url in variables.get(MEMBERS, "").split(",") if url]
