"""``kvorum up`` sets up a secure cluster without requiring any expertise. Other machines join with
tokens.

It chooses the settings that a careful operator would choose (`default_settings`), writes them to
files (`member_dir`), and then starts the member like ``kvorum --config-file``. It changes a cluster
only through the standard etcd API, so the cluster can also have members that run etcd.

`bootstrap` creates the first member, `join_approval` and `join` add the others, `background_tasks`
maintains a running member, and `member_replacement` replaces one member with another.
"""
