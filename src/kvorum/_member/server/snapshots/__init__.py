"""Raft snapshots, and the transfer of whole databases.

- `snapshotter` takes this member's own snapshots, which make the log before them unnecessary.
- `sender` sends the database to a member that is too far behind to catch up from the log.
- `db_stream` and `db_chunk_sources` read the database as a file, also for Maintenance.Snapshot.
- `install` replaces this member's database with one that the leader has sent.
- `bolt_import` converts etcd databases.
- `index_subprocess` builds the index for databases that arrive without one.
"""
