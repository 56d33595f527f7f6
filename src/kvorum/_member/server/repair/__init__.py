"""Detects corruption in a member's files, and repairs what it can. docs/internals/storage.md has
the fault model.

All modules here keep these invariants:

1. **The result of an entry depends only on the log.** Corruption raises `CorruptRecordError` or
   `CorruptDatabaseError`, which are not `EtcdError`s, so they can delay an entry or stop the
   member, but never become a response.
2. **A member that may have forgotten a vote or an entry does not take part under its old ID.**
3. **Only a majority can declare a member's data wrong.** Without one, nothing is replaced.
4. **A repair only changes this member's files, and keeps the old ones.** It never changes the
   membership, and never blocks the event loop on another member.

What happens depends on the damaged part:

- Single records: any read or a scrub finds the damage, and `record_repair` fetches the records
  while the member runs.
- The rest of a database: the packages `startup` or `compare` find it. The member stops, and the
  next start fetches another member's database (`startup.replace_db`, `serve_db`).
- The log: reading it, `log_loss` or `cluster_lineage` finds it. There is no repair. The member
  refuses to start, and says how to replace it (`startup.operator_advice`).

`health` has the states of a member, and `service` connects the components of a running member.

These rules decide whom to believe if members disagree:

- A restore starts a new history, but keeps all IDs. So members send an ID of their history with
  Raft's messages, and reject other ones (`ClusterLineageID`).
- A lost log is remembered until an operator accepts the loss, because the member that has reported
  it may restart and forget. To withdraw the verdict safely, all members would have to agree that
  they were rolled back too, before any of them votes.
- One member cannot stop a serving one. Only a quorum can, and only a fork or a tie that was seen
  twice makes a member reject requests. The exception is a member that has created its cluster a
  second time, for which one witness is proof enough (`former_members`).
- A member that has received a database does not count against others until a scrub has shown that
  all voters have the same data, so a copy cannot outvote anybody.

A defragmentation that finds damage only fails. It keeps the old file, and leaves the repair to
these checks. tests/e2e/corruption/README.md names a test for each check.
"""
