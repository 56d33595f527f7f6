"""The process that `kvorum.embed.local` starts: an ordinary member without peers, ports or logins.

`directory` has its files and settings, and `member` adds what only makes sense on one machine.
`lease_monitor` ends the leases of dead processes, and lets time pass while the store is stopped or
asleep, as `lease_deadlines` decides and `deadline_file` remembers. `disk_space` keeps the files
small although the member may only ever run for a second.
"""
