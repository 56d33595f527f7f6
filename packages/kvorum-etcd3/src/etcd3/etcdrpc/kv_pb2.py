"""etcd's messages for keys and their changes."""

from kvorum.pb.mvccpb import Event, KeyValue

__all__ = ["Event", "KeyValue"]
