"""Turns requests into committed log entries, and serves linearizable reads.

- Writes: `proposer` collects requests and encodes them (`request_codec`). `inbox` decides when to
  pass them to the Raft state machine, which `raftnode` drives. `outbox` sends Raft's messages to
  the other members, and `message_filter` checks the messages that they send. `log_persister` writes
  the entries to the log, `apply_driver` decides when they are applied, and `applied_feed` then
  notifies subscribers.
- Reads: `linearizable_reads` requests one read index for all reads that arrive together.
- `awaitable_requests` and `apply_wait` let coroutines wait for a write, a read, or an applied
  entry.

`RaftNode._process_ready` is the loop that calls Raft. These callbacks connect the steps of a write:

- `Proposer.wake` is `RaftNode.wake`, which schedules the next iteration.
- A background sync ends in `LogPersister._on_wal_write_done`, which tells Raft and resumes the
  loop.
- The result of a batch reaches `Responder` and `WatchHub` through `EventDispatcher.on_applied` and
  `AppliedFeed.publish`. `GrpcServer.flush` is queued directly after Raft's callback, and writes the
  responses to the sockets.

A follower remembers the entries that it forwards (`Proposer.record_forwarded`). When one comes back
from the leader, `Proposer.decode_and_match_entry` recognizes its bytes, finds the waiting call, and
reuses the request that was decoded on arrival.

Whatever another member waits for is sent at once: a leader sends entries before it writes its own
log, and a follower acknowledges them as soon as its sync has finished.
"""
