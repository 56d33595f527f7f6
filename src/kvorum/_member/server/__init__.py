"""One member of a cluster: it accepts requests, replicates them through Raft, and applies them.

The packages, in reading order: `consensus` turns a request into a log entry and gets it committed,
and `disk` writes the log. `apply` applies committed entries, `kv` implements the requests on keys,
and `responses` replies. `authn` identifies the user who makes a request. `maintenance` contains
periodic tasks, `observability` has metrics and slow request logging, and `snapshots` transfers
whole databases between members. `leadership` tracks the leader, `versions` the cluster version, and
`cluster` handles all requests between members other than Raft's messages. `repair` finds and
repairs damage.

`server` starts and stops a member. `wiring` creates its components (listed in `components`), and
`event_dispatcher` passes events between them.

If background work fails (`kvorum._common.supervision`), the member stops if it cannot do without
it: compacting, writing the index, installing a snapshot, checks and repairs. Work such as reloading
certificates, reading from peers and probing them starts again after a second. After a failure of
work for one client, or of work that starts on demand, the member just continues.
"""
