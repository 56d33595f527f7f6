"""The key index, which maps each key to its revisions, like etcd's treeIndex.

Most of the index is in a file (`disk_index`) that lags behind the database, and the newer changes
are in memory (`memtable`). `layered_index` combines them, and `file_manager` writes the file, but
never in the middle of a revision. A write takes several transactions, because LMDB keeps all pages
that a transaction changes in memory. After a crash in between, the start skips the records that the
index already has.

Deleted keys move to a separate table until the next compaction, so that ranges need not skip them.
Keys are counted without a scan, also at recent revisions (`count_history`). For older revisions,
and those before the member's start, the range is scanned, and each page of a list remembers the
count for the next one.

Each row has a checksum, and a key counts as missing only if the rows on both sides are intact and
in order. If a row is damaged, the member deletes the file and exits. The next start rebuilds the
file, as it does if the file is truncated, too old or too new, or belongs to another database
(`database_index_pairing`).
"""
