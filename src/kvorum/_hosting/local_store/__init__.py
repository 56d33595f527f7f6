"""The process that `kvorum.embed.local` starts: an ordinary member without peers, ports or logins.

`directory` has its files and settings, and `member` adds what only makes sense on one machine.
`lease_monitor` ends the leases of dead processes, and lets time pass while the store is stopped or
asleep, as `lease_deadlines` decides and `deadline_file` remembers. `disk_space` keeps the files
small although the member may only ever run for a second. `record_publisher` lets the
applications read without a request.

The member tries the lock of each process that holds leases five times per second, and before it
serves. A missing lock file proves nothing. A dead holder is fenced before its leases are revoked:
its requests name its file, and the proposer refuses those that are still in a socket or a queue. So
each of its writes is in the log before the revocation, or not at all.

Applications connect to a socket that is named after the store's ID, so they never reach a store
that has replaced theirs.

To stay small, the log's segments have 2 MiB, and the sidecar starts only for a request that needs
it, or when half of the quota is used. The database is committed once a second, unless 512 KiB of
changes or a reader are waiting, because each commit rewrites about ten pages however little has
changed.
"""
