"""etcd's messages for keys and their changes."""

from kvorum.common.pb.mvccpb import Event, KeyValue

__all__ = ["Event", "KeyValue"]
