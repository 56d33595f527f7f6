"""The python-etcd3 API, implemented on top of Kvorum's client."""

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
