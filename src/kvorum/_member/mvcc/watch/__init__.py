"""Watches: clients specify keys and a revision, and receive all changes from that revision on.

The modules, in reading order: ``types.py``, ``watcher.py`` (one watch), ``hub.py`` (all watches of
a member), ``stream.py`` (the requests of one client), ``watcher_group.py`` (finds the watchers for
a change), ``event_batch.py`` and ``response_encoding.py`` (encode changes as responses),
``unsynced_watchers.py`` (watchers that catch up from history), ``progress_scheduler.py``. The hub
and the stream call each other, and no other module knows them.

A watch that starts at a future revision gets no progress notifications, because its client would
resume too early. Unlike in etcd, a watch on the very next revision does get them, which makes its
client resume exactly at its start.
"""
