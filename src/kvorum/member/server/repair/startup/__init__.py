"""Checks and repairs while the files are closed.

`file_checks` examines the files before they are opened. `failed_start` decides what happens if they
cannot be used: `replace_db` fetches another member's database, or `operator_advice` says what to
do. `force_new_cluster_guard` keeps `--force-new-cluster` from making things worse.
"""
