"""etcd's protobuf messages for key-value pairs and watch events."""

from kvorum._wire.pb.mvccpb import Event, KeyValue

__all__ = ["Event", "KeyValue"]
