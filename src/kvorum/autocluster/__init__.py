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
"""
