"""Checks and repairs while the files are closed.

`file_checks` examines the files before they are opened. `failed_start` decides what happens if they
cannot be used: `replace_db` fetches another member's database, or `operator_advice` says what to
do. `force_new_cluster_guard` keeps `--force-new-cluster` from making things worse.

Every start verifies the totals of the small tables, such as users, leases and members. It detects a
missing or outdated database, and a log that ends before the database or belongs to another one.
Before it takes part in consensus, the member also asks the others what they have received from it,
which reveals a lost vote or entry, and compares its history and ID with theirs.
"""
