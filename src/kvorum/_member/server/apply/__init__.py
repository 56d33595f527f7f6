"""Applies committed log entries.

`applier` takes the entries in log order. `state_machine` maps each kind of request to its
implementation, with those about users and roles in `auth_applier`. `confchange` handles membership
changes. `entry_validation` checks that an entry can be applied before it enters the log.
`v2request` reads entries of etcd 3.5. `meta_bucket` records in the backend how far the log has been
applied.

The result of an entry must be the same as in etcd, even where that depends on Go:

- Go's unstable sort decides the order of a role's permissions (`auth.permission_order`). In a
  sorted range and the list of leases, ties may be ordered differently, which only affects the
  response.
- A user's roles, and the keys of a revoked lease, are sorted by bytes.
- The same TTLs are refused as too large, the same base64 is accepted as a password's hash, and a
  member's record escapes the same characters in its JSON.
- Unknown fields are dropped from a granted permission, and kept in a user's options. A Kvorum
  leader removes both before they enter the log.
- Names of users and roles must be valid UTF-8, as in etcd 3.7.

The order of Go's maps never matters, because etcd sorts before it writes, or only the leader
decides.
"""
