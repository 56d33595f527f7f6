"""A client for etcd and Kvorum: `Client` for blocking code, and `AsyncClient` for asyncio.

::

    from kvorum import Client

    with Client("127.0.0.1:2379") as db:
        db.put("config/theme", "dark")
        print(db.get("config/theme", default="light").text)

Everything that a blocking client holds or mirrors shares one thread and one connection, and leases
are renewed on a second connection. Each blocking watch needs its own connection, while async
watches share one. If a server or proxy limits the streams per connection, the client opens more
connections for watches and renewals. Other calls of an `AsyncClient` wait for a free stream, which
counts toward their timeout.

After its first successful call, the client also knows the members that you did not list. Before it
uses an address that a member advertises, it checks that the server there has the same cluster ID.

With a password, the client logs in once for all calls, and again whenever its token is refused.
With several servers, a login gets half of the timeout, like a read. If that is too short, the call
fails, and the login continues for the next call.

Each name is loaded when it is first used, so that an application without an event loop does not
load asyncio.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum._common.lazy_exports import make_lazy_getattr

# Type checkers and editors do not run `__getattr__` below. For them, ``as`` marks a name that can
# be imported from here.
if TYPE_CHECKING:
    from kvorum.client.aio.admin import AsyncAuth as AsyncAuth
    from kvorum.client.aio.admin import AsyncCluster as AsyncCluster
    from kvorum.client.aio.client import AsyncClient as AsyncClient
    from kvorum.client.aio.client import AsyncTransaction as AsyncTransaction
    from kvorum.client.aio.leader_job import AsyncLeaderJob as AsyncLeaderJob
    from kvorum.client.aio.leader_job import AsyncLeadership as AsyncLeadership
    from kvorum.client.aio.managed_resource import AsyncManagedResource as AsyncManagedResource
    from kvorum.client.aio.managed_resource import AsyncMutex as AsyncMutex
    from kvorum.client.aio.resource_views import AsyncEphemeralKey as AsyncEphemeralKey
    from kvorum.client.aio.resource_views import AsyncMirror as AsyncMirror
    from kvorum.client.aio.watch import AsyncWatch as AsyncWatch
    from kvorum.client.blocking.admin import Auth as Auth
    from kvorum.client.blocking.admin import Cluster as Cluster
    from kvorum.client.blocking.client import Client as Client
    from kvorum.client.blocking.client import Transaction as Transaction
    from kvorum.client.blocking.leader_job import LeaderJob as LeaderJob
    from kvorum.client.blocking.leader_job import Leadership as Leadership
    from kvorum.client.blocking.managed_resource import ManagedResource as ManagedResource
    from kvorum.client.blocking.managed_resource import Mutex as Mutex
    from kvorum.client.blocking.resource_views import EphemeralKey as EphemeralKey
    from kvorum.client.blocking.resource_views import Mirror as Mirror
    from kvorum.client.blocking.watch import Watch as Watch
    from kvorum.client.errors import AccessDenied as AccessDenied
    from kvorum.client.errors import Compacted as Compacted
    from kvorum.client.errors import Error as Error
    from kvorum.client.errors import InvalidRequest as InvalidRequest
    from kvorum.client.errors import InvalidValue as InvalidValue
    from kvorum.client.errors import LeaseLost as LeaseLost
    from kvorum.client.errors import OutcomeUnknown as OutcomeUnknown
    from kvorum.client.errors import QuotaExceeded as QuotaExceeded
    from kvorum.client.errors import RateLimited as RateLimited
    from kvorum.client.errors import Restored as Restored
    from kvorum.client.errors import StaleMirror as StaleMirror
    from kvorum.client.errors import Unavailable as Unavailable
    from kvorum.client.errors import WaitTimeout as WaitTimeout
    from kvorum.client.lease import Lease as Lease
    from kvorum.client.lease import Lock as Lock
    from kvorum.client.operations.transactions import TxnGuard as TxnGuard
    from kvorum.client.results import CommitResult as CommitResult
    from kvorum.client.results import Entry as Entry
    from kvorum.client.results import Member as Member
    from kvorum.client.results import MemberStatus as MemberStatus
    from kvorum.client.results import Permission as Permission
    from kvorum.client.results import PermissionType as PermissionType
    from kvorum.client.results import StrOrBytes as StrOrBytes
    from kvorum.client.results import WatchEvent as WatchEvent
    from kvorum.client.txn_ops import Condition as Condition
    from kvorum.client.txn_ops import Delete as Delete
    from kvorum.client.txn_ops import Get as Get
    from kvorum.client.txn_ops import Key as Key
    from kvorum.client.txn_ops import KeyField as KeyField
    from kvorum.client.txn_ops import Put as Put
    from kvorum.client.txn_ops import TxnOp as TxnOp
else:
    _EXPORTS_BY_MODULE = {
        "aio.admin": "AsyncAuth AsyncCluster",
        "aio.client": "AsyncClient AsyncTransaction",
        "aio.leader_job": "AsyncLeaderJob AsyncLeadership",
        "aio.managed_resource": "AsyncManagedResource AsyncMutex",
        "aio.resource_views": "AsyncEphemeralKey AsyncMirror",
        "aio.watch": "AsyncWatch",
        "blocking.admin": "Auth Cluster",
        "blocking.client": "Client Transaction",
        "blocking.leader_job": "LeaderJob Leadership",
        "blocking.managed_resource": "ManagedResource Mutex",
        "blocking.resource_views": "EphemeralKey Mirror",
        "blocking.watch": "Watch",
        "errors": "AccessDenied Compacted Error InvalidRequest InvalidValue LeaseLost"
        " OutcomeUnknown QuotaExceeded RateLimited Restored StaleMirror Unavailable WaitTimeout",
        "lease": "Lease Lock",
        "operations.transactions": "TxnGuard",
        "results": "CommitResult Entry Member MemberStatus Permission PermissionType"
        " StrOrBytes WatchEvent",
        "txn_ops": "Condition Delete Get Key KeyField Put TxnOp",
    }
    __all__ = [name for names in _EXPORTS_BY_MODULE.values() for name in names.split()]
    __getattr__ = make_lazy_getattr(__name__, _EXPORTS_BY_MODULE)

    def __dir__():
        return sorted({*globals(), *__all__})
