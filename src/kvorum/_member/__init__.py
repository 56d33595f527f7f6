"""A cluster member: everything that serves requests, from the listeners to the files on disk.

A request arrives in `api`, and `server` turns it into a log entry. `raft` replicates the entry
through `peer`, and `wal` makes it durable. Applying it changes `mvcc`, `lease`, `auth`, `alarm` or
`membership`, which all keep their state in `backend`. `snap` handles snapshots, `bootstrap` opens
the files, and `ipc` talks to the sidecar. `config` has the member's settings.

These rules make a member fast in Python:

- One event loop owns all state, so there are no locks. Threads only do blocking work: database
  commits, log segments, snapshot files, and long reads on their own view of the data. Long work for
  the CPU runs in `kvorum._common.worker_processes`.
- Everything is batched by iteration of the loop, because the number of steps matters more than
  their size. One sync, one apply pass and one write per connection serve everything that has
  arrived in an iteration.
- A pending request is an object with the methods ``reply`` and ``fail``. A future and a task per
  request would cost more than the rest of the path.
- Bytes are encoded once. A canonical request goes into the log unchanged, stored records are copied
  into responses, and followers and watchers share the encoding of entries and events.
- Most periodic jobs share one timer (`TaskManager.call_every`), because on a quiet member, waking
  up costs more than the job. Threads watch files, and wake the loop only if they find something.

So that no client delays the others, every request is either short or runs in steps
(`kvorum._common.scheduler`). docs/internals/requests.md and docs/internals/storage.md have the
design as a whole.

To size a disk, allow about two reads for each key that is not in the page cache. If the database is
not cached, a snapshot reads it twice. The log takes 130 MB at first, and about 400 MB later, even
for a small store.
"""
