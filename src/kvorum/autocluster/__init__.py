"""The process that `kvorum.embed.join` starts next to each instance of an application. These
processes, called nodes, form a cluster. They use the files, certificates and settings of ``kvorum
up``.

Each node finds the others (`node_addresses`), and sends them its status (`status_exchange`) over
TLS, with a CA that is derived from the shared secret (`derived_credentials`). `bootstrap_protocol`
decides whether the nodes create a cluster, and `membership_policy` decides which nodes are its
members. Neither does I/O. `standby` runs while a node has no member, `founding` gives the first
members their data, and `membership_controller` runs alongside a member.
`attached_app_processes` talks to the application processes that share the member.
"""
