"""What ``kvorum up`` and ``embed.join`` share: how they create, maintain and recover a cluster.

Both keep a member's settings, certificates and data in one directory (`member_dir`), and change a
running cluster only through the standard etcd API, so it can also have members that run etcd.

`bootstrap` secures a new cluster, `join_approval` admits machines to it, and `member_replacement`
replaces its members. After a disaster, `recovery` creates a new cluster from a survivor, and
`archive_restore` from backups.
"""
