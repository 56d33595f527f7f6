"""The names in a data directory. Tools can import them without the code that uses the files."""

from __future__ import annotations

from typing import Final

DB_FILE_NAME: Final = "kvorum.mdb"
"""The name of the database file.

It differs from etcd's ``db``, so that neither server mistakes the other's file for its own.
"""
BOLT_FILE_NAME: Final = "db"
"""The name of etcd's database in the directory ``member/snap``."""
QUARANTINE_SUFFIX: Final = ".damaged"
"""The suffix of files and directories that were replaced."""
UNFINISHED_RESTORE_DIR: Final = "restoring"
"""The directory that ``snapshot restore`` writes, and renames to ``member`` when it is complete."""
