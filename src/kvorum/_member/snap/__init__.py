"""Snapshots on disk: raft's ``.snap`` files, and whole databases in etcd's bolt format.

A raft snapshot contains the last log entry that it replaces, and the members at that point. The
keys and values are in the database. ``snapshotter`` manages a member's snapshot files.
`kvorum._member.membership.v2store` encodes the list of members in them.

`kvorum._wire.bolt` reads bolt files. ``bolt_tree_builder`` lays out the pages of a new one, and
``bolt_writer`` writes it to disk. ``bolt_export`` streams a backend as a bolt file, and
``export_subprocess`` does this in another process. ``bolt_convert`` converts between bolt files and
backend files. ``bolt_edit`` changes small buckets in place.
"""
