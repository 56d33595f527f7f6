"""Runs a member in a process of its own, for the command ``kvorum`` and for ``embed.join``.

`startup` starts a member from a command line, and `member_runner` runs it until it stops.
`process_setup` installs the signal handlers and limits.

For ``embed.local`` and ``embed.join``, all processes of an application share the member through a
Unix socket in the data directory (`attached_app_processes`). A lock on the subdirectory ``run``
decides which process runs the member (`run_dir_lock`). Any application process whose connection
ends starts a new member process, and a forked process opens its own connection when it first uses
the client.
"""
