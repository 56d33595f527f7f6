"""The events that watches deliver."""

from __future__ import annotations

from kvorum._wire.pb import mvccpb


class Event:
    """A change to one key. The ``prev_`` attributes describe the key before the change. They are
    empty or 0 unless the watch has ``prev_kv=True``."""

    def __init__(self, event: mvccpb.Event) -> None:
        self._event = event
        current, previous = event.kv, event.prev_kv
        self.key, self.prev_key = current.key, previous.key
        self.value, self.prev_value = current.value, previous.value
        self.version, self.prev_version = current.version, previous.version
        self.lease, self.prev_lease = current.lease, previous.lease
        self.mod_revision, self.prev_mod_revision = current.mod_revision, previous.mod_revision
        self.create_revision = current.create_revision
        self.prev_create_revision = previous.create_revision

    def __repr__(self) -> str:
        return f"<{type(self).__name__} key={self.key!r} value={self.value!r}>"


class PutEvent(Event):
    """A key was written."""


class DeleteEvent(Event):
    """A key was deleted, or its lease expired."""


def new_event(event: mvccpb.Event) -> Event:
    """Wrap a protobuf event from etcd in a `PutEvent` or a `DeleteEvent`."""
    return DeleteEvent(event) if event.type == mvccpb.Event.DELETE else PutEvent(event)
