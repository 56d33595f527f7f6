"""Starts a member: turns the flags and a data directory into the open files from which
`server.assembly` creates a server.

Reading order: `start` chooses one of the following ways, each of which ends with a `booted.BootState`.

- The directory has a log: `restart`. With ``--force-new-cluster``, it also uses `force_new`.
- There is no log, and the cluster is new: `new_cluster`, with the help of `discovery_srv` or
  `discovery_v3` if the flags say so.
- There is no log, and the cluster is already running: `join`, which queries its members
  (`peer_queries`).

`begin` creates the log and its first entries. `initial` and `same_urls` check the member list in
the flags.
"""
