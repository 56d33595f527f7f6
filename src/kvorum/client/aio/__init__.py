"""The async client. The blocking client also uses its code for watches, leases and mirrors.

The logic of a call is a generator that yields requests and receives responses (`client.plan`). What
applications call is written here for asyncio. ``make generate`` removes ``async`` and ``await``,
and writes the result to `client.blocking`, so debuggers see ordinary code in both forms, and both
have precise types. Only a few modules are written twice:

- `transport` runs a plan. Here, all calls except renewals share one connection per server. The
  blocking form reserves a connection for the caller's thread.
- `stream_primitives` handles long-running calls. Here, they use the shared connection, and further
  ones once it is half full. In the blocking form, each has its own connection.
- `background_runner` holds leases and locks. Here, it uses the application's event loop. The
  blocking form has an event loop in its only thread.

A write is retried only if the first attempt certainly had no effect, or if the request detects its
own repetition (`client.retries`). An old attempt cannot change newer state, because each remembers
the endpoint, token and timeline with which it was sent, and reports its outcome to those. If its
connection breaks or stays silent, all other connections to that server are probed before they get
another call, and are only given up once a new one works.

Each lease, lock, ephemeral key and mirror has one owner (`keeper`), and the application only
has a handle. Other packages reach a client's private parts only through `client.internal`.
"""
