"""etcd's protobuf messages and constants, such as ``RangeRequest`` and ``NOSPACE``. The gRPC stubs
are not included."""

from etcd3.etcdrpc import kv_pb2 as kv_pb2
from etcd3.etcdrpc.rpc_pb2 import *  # noqa: F403
