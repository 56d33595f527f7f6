"""What recipes and integrations are built from. This package is not public.

It has one answer to each question that they share:

- Did my write happen? `once` for any transaction, and `deletion` for one that only deletes.
  `removal` is for tasks and jobs, which a worker may take at the same time.
- Is there room? `space` for the store, and `shares` for a feature's part of it. The cache
  makes its own room: see `cache_budget`.
- How large is a batch? `lowlevel.Batches`.
- How do I wait for the store? `aio.outages`.
- Whose key is this? `keys`.

`aio.call_context` combines them for one call of a recipe. `lowlevel` lists what else the code above
may use of the client, besides its public names.
"""
