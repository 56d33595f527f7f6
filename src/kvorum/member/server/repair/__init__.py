"""Detects corruption in a member's files, and repairs it. docs/damage.md has the fault model.

All modules here keep these invariants:

1. **The result of an entry depends only on the log.** Corruption raises `CorruptRecordError` or
   `CorruptDatabaseError`, which are not `EtcdError`s, so they can delay an entry or stop the
   member, but never become a response.
2. **A database has one of two sources:** another member, whose copy is verified first, or this
   member's log, if the manifest says that the log holds the whole history.
3. **A member that may have forgotten a vote or an entry does not take part under its old ID.**
4. **Only a majority can declare a member's data wrong.** Without one, nothing is replaced.
5. **Nothing is deleted, and nothing blocks the event loop on another member.**

There are three repairs:

- Single records: any read or `scrubber` finds the corruption, and `record_repair` fetches the
  records while the member runs.
- The rest of a database: `startup_check`, `scrubber` or `peer_comparison` finds it. `replace_db`
  repairs it at the next start, with the help of another member's `serve_db`.
- The log: reading it, `log_loss`, `applied_index_file` or `cluster_lineage` finds it. `rejoin`
  repairs it at the next start, under a new ID.

A running member never replaces a file. It records what it has found (`datadir_manifest`) and stops.
`startup_repair` then chooses the repair, or refuses to start and says what to do
(`operator_advice`). `service` connects the components of a running member.
"""
