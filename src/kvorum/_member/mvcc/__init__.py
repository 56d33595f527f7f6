"""Multi-version concurrency control: all revisions of all keys, and watches on them.

The modules, in reading order: ``revision.py`` (revisions as bytes), ``kv_codec.py`` (records),
``index/key_index.py`` (the revisions of one key), ``index/layered_index.py`` (the revisions of all
keys), ``index/memtable.py`` and ``index/disk_index.py`` (the parts of the index in memory and on
disk), ``store.py`` (reads and writes), ``index/file_manager.py``, ``compaction.py``, ``hash.py``,
and ``watch/``.
"""
