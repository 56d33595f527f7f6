"""The write-ahead log in etcd's format.

A log is a directory of segments, which are files of about 64 MB. A segment is a sequence of
records: entries, hard states, and markers that a snapshot was saved. The checksum of each record
also covers all data before it, even in earlier segments. This is the checksum chain.

The modules, in reading order: ``record`` (the bytes of one record), ``segment_names``, ``encoder``
(does no I/O), ``decoder``, ``seek`` (skips entries that a member does not need at startup),
``reader`` (builds entries and snapshots from records), ``log`` (the open files), ``repair``
(removes a torn record at the end).

A torn batch loses only its end. So a hard state follows the entries that it commits, and one that
commits a snapshot precedes the entries after that snapshot. If the entries of a new term survive
without their hard state, the start takes the term from them.
"""
