"""Detects corruption in a member's files, and repairs what it can. docs/operations/damage.md has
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
"""
