"""Applies committed log entries.

`applier` takes the entries in log order. `state_machine` maps each kind of request to its
implementation, with those about users and roles in `auth_applier`. `confchange` handles membership
changes. `entry_validation` checks that an entry can be applied before it enters the log.
`v2request` reads entries of etcd 3.5. `meta_bucket` records in the backend how far the log has been
applied.
"""
