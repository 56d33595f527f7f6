"""Periodic maintenance.

- `index_space` reduces the quota if the index would fill the disk.
- `lease_expiry` revokes expired leases, and `lease_checkpoints` logs the remaining time of others.
- `autocompact` decides when to compact, and `compaction` deletes the old revisions.
- `defragment` shrinks the database file.
- `nospace_alarm` raises the alarm when the quota is exceeded.
- `index_flush` writes the key index to its file.
- `attribute_publisher` announces this member's name and client URLs to the cluster.
"""
