"""Starts a member: turns the flags and a data directory into the open files from which
`server.wiring` creates a server.

Start reading at ``startup.py``, which takes one of these paths. Each of them returns a
`BootState`.

- The directory has a log: ``restart.py``, and if a new cluster is forced, ``force_new_cluster.py``.
- There is no log, and the cluster is new: ``new_cluster.py``, optionally with DNS or v3 discovery.
- There is no log, and the cluster is running: ``join.py``, which uses ``peer_queries.py``.

``init_datadir.py`` creates the files, and ``initial_entries.py`` the log's first entries.
``initial_cluster.py`` and ``url_match.py`` check the member list in the flags.

A member with a log finds its identity in the log's metadata and the database, and ignores the flags
for new clusters. In a new cluster, its ID follows from its peer URLs and the token, and all members
write the same first entries. A joining member's log stays empty until the leader sends entries.

A member without data checks with the others before it creates its files, so a refused start leaves
only empty directories. An interrupted start can be repeated: the database is created before the
log, the log is moved into place by a rename, and its first entries are ignored unless the state at
the end of the same write is there too.
"""
