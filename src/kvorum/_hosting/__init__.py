"""Creates members, and keeps them running. Each package builds on those before it:

- `attachment`: what an application and the process of its member agree on.
- `assembly`: connects a member's parts, and starts and stops them in an event loop.
- `provisioning`: creates, restores and recovers a cluster's directories.
- `daemon`: runs a member as a process, with signals, restarts and exit codes.
- `local_store`: the process behind ``embed.local``.
- `autocluster`: the process behind ``embed.join`` and ``kvorum up --instances``.
- `upgrade`: converts the directories and archives of earlier releases.
"""
