"""Access control: users, roles, permissions and tokens, as rules over the backend's buckets.

This package does no I/O, has no clock, and does not know about requests. `server.authn` identifies
the user who makes a request, and `server.kv.key_access` determines which keys it accesses.
"""

from kvorum._member.auth.range_perms import UserPermissions
from kvorum._member.auth.store import ROOT, AuthStore, check_authenticated
from kvorum._member.auth.tokens import SimpleTokenProvider, TokenProvider

__all__ = [
    "ROOT",
    "AuthStore",
    "SimpleTokenProvider",
    "TokenProvider",
    "UserPermissions",
    "check_authenticated",
]
