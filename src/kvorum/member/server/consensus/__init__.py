"""Turns requests into committed log entries, and serves linearizable reads.

- Writes: `proposer` collects requests and encodes them (`request_codec`). `inbox` decides when to
  pass them to the Raft state machine, which `raftnode` drives. `outbox` sends Raft's messages to
  the other members, and `message_filter` checks the messages that they send. `log_persister` writes
  the entries to the log, `apply_driver` decides when they are applied, and `applied_feed` then
  notifies subscribers.
- Reads: `linearizable_reads` requests one read index for all reads that arrive together.
- `awaitable_requests` and `apply_wait` let coroutines wait for a write, a read, or an applied
  entry.
"""
