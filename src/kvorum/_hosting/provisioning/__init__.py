"""What ``kvorum up`` and ``embed.join`` share: how they create, maintain and recover a cluster.

Both keep a member's settings, certificates and data in one directory (`member_dir`), and change a
running cluster only through the standard etcd API, so it can also have members that run etcd.

`bootstrap` secures a new cluster, `join_approval` admits machines to it, and `member_replacement`
replaces its members. After a disaster, `recovery` creates a new cluster from a survivor, and
`archive_restore` from backups.

Other users may be able to write any key, and to read it at any revision. So these rules apply to
everything that Kvorum stores in a cluster for itself:

- Secrets are stored only in encrypted form, for a one-time key (`join_crypto`).
- Keys are not commands. Members act only on the names and permissions of roles, which only root can
  change.
- Nothing that verifies a token is stored (`join_token`).

A restore and a recovery differ only in their source. Both end in `successor`, which raises the
revision, and stores the old cluster's ID among the removed members. An old member that connects is
therefore told that it was removed. Both build their files beside the old ones, and commit with one
rename.
"""
