"""etcd's protobuf messages for key-value pairs and watch events."""

from kvorum.pb.mvccpb import Event, KeyValue

__all__ = ["Event", "KeyValue"]
