"""The process that `kvorum.embed.join` starts beside each copy of a program. Together, these
processes form a cluster. They use the files, certificates and settings of ``kvorum up``.

Each process finds the others (`addresses`), and tells them its state (`greeting`) over TLS, with a
CA that is derived from the shared secret (`secret`). `agreement` decides whether the copies create
a cluster, and `seats` decides which copies are its members. Neither does I/O. `waiting` is the life
of a copy without a member, `founders` creates the users, and `steward` runs beside a member.
`program` talks to the processes of the program that share the member.
"""
