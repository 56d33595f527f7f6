"""The python-etcd3 API, implemented on top of Kvorum's client.

The interface is that of release 0.12.0. From python-etcd3's unreleased code, it adds
``MultiEndpointEtcd3Client``, ``Endpoint``, watch filters, and read options such as ``limit``.

Failures
    The client learns all members' addresses from the first one, and switches when a member fails.
    To start even if that member is down, list several with ``MultiEndpointEtcd3Client``.
    ``status``, ``hash`` and ``defragment`` concern one member, so they do not fail over.

    A watch continues on another member at the next revision, or raises RevisionCompactedError if
    that revision has been compacted. An expired login token is replaced.

    A write that may have taken effect is never sent again. It raises ConnectionFailedError or
    ConnectionTimeoutError, whose ``__cause__`` is Kvorum's OutcomeUnknown.

Differences from python-etcd3 0.12.0
    - ``with etcd.lock(...)`` waits until it has the lock, instead of running the block without it
      after 10 seconds.
    - ``timeout=None`` means 5 seconds instead of forever, or an hour for ``defragment``, ``hash``
      and physical compaction. Pass a longer timeout for very large reads.
    - If no server is reachable, a call retries until its timeout before it raises
      ConnectionFailedError. Running watches wait indefinitely.
    - ``get_prefix`` applies ``limit``, ``revision`` and similar options instead of ignoring them.
    - A rejected request raises ``etcd3.exceptions.RpcError``, which is a ``grpc.RpcError`` only if
      the application has imported ``grpc``.
    - Each watch has its own connection, and a thread if it has a callback. Callbacks still never
      overlap.
    - A client certificate without ``ca_cert`` uses TLS with the system's CAs, instead of no TLS.
    - Of ``grpc_options``, only ``grpc.ssl_target_name_override`` applies. Responses can be up to
      2 GiB.
    - ``snapshot`` first saves and verifies a temporary file, which needs disk space.
    - ``channel``, ``kvstub`` and the other gRPC objects do not exist.

Installation
    python-etcd3 would overwrite this package's files, so remove ``etcd3`` from your requirements,
    including extras that install it, such as ``APScheduler[etcd]``. APScheduler's ``EtcdJobStore``
    then works unchanged. If the files were overwritten, run ``pip uninstall etcd3 kvorum-etcd3``
    before you install this package again.

    If another library requires ``etcd3`` and you use uv, set
    ``override-dependencies = ["etcd3; sys_platform == 'never'"]`` under ``[tool.uv]``. With pip,
    install an empty package named ``etcd3``, as this package's README shows.
"""

from etcd3 import etcdrpc
from etcd3._connection_settings import Endpoint
from etcd3.client import Etcd3Client, MultiEndpointEtcd3Client, Transactions, client
from etcd3.exceptions import Etcd3Exception
from etcd3.leases import Lease
from etcd3.locks import Lock
from etcd3.members import Member

__version__ = "0.12.0"
"""The python-etcd3 release that this package emulates. Applications check it to detect features."""

__all__ = [
    "Endpoint",
    "Etcd3Client",
    "Etcd3Exception",
    "Lease",
    "Lock",
    "Member",
    "MultiEndpointEtcd3Client",
    "Transactions",
    "client",
    "etcdrpc",
]
