"""Starts a member: turns the flags and a data directory into the open files from which
`server.wiring` creates a server.

Start reading at ``startup.py``, which takes one of these paths. Each of them returns a
`BootState`.

- The directory has a log: ``restart.py``, and if a new cluster is forced, ``force_new_cluster.py``.
- There is no log, and the cluster is new: ``new_cluster.py``, optionally with DNS or v3 discovery.
- There is no log, and the cluster is running: ``join.py``, which uses ``peer_queries.py``.

``init_datadir.py`` creates the files, and ``initial_entries.py`` the log's first entries.
``initial_cluster.py`` and ``url_match.py`` check the member list in the flags.
"""
