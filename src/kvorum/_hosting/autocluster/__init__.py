"""The process that `kvorum.embed.join` starts next to each instance of an application. These
processes, called nodes, form a cluster. They use the files, certificates and settings of ``kvorum
up``.

Each node finds the others (`node_addresses`), and sends them its status (`status_exchange`) over
TLS, with a CA that is derived from the shared secret (`derived_credentials`). `local_node` holds
its state, which nothing else changes, and `node_directory` its files. The node receives all of its
I/O (`node_io`), which is `system_io` and `fixed_client` on a real machine.

Four modules decide, without I/O: `identity` who is where, `bootstrap_protocol` whether to create or
restore a cluster, `membership_policy` which nodes are members, and `diagnosis` why a node waits.

Others act on that. `standby` runs while a node has no member, `founding` gives the first members
their data, `membership_controller` runs alongside a member, and `monitors` run at every stage.
Each thread has its own `cluster_connection`.
`member_settings` and `standby_gateway` are for ``kvorum up --instances``.

These decisions shape the protocol:

- Creating a cluster is unanimous, because until then there is nothing to count a majority from.
- A directory's random ID ends its member's name, so a node can match the statuses that it receives
  to the member list. Peer URLs must be unique, so a member whose address was taken over has a
  placeholder below ``.invalid`` until it publishes its new one.
- A node without data never takes over an existing member, because that member may have voted. The
  leader removes it, and adds a learner.
- A learner reports its progress in bytes received and entries applied. Only a new maximum counts,
  so a learner that keeps starting over gives way to another standby.
- The cluster's size is not stored. The leader derives it from the ``members=`` of the running
  nodes, so a rollback needs no extra step. It never removes a member without a replacement unless a
  running node asks for fewer.
- A store of ``embed.local`` can become the only initial member, and deleting ``local.id`` commits
  that switch. All other nodes must be empty, because each local directory is a majority by itself.
- A recovery appends to the cluster's token, and so does a restore by nodes that remember the
  cluster. So any node can tell from two tokens which cluster is outdated.
"""
