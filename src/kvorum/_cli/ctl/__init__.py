"""``kvorumctl``: etcdctl's commands, flags, output and exit codes, and additional commands.

``command_definitions`` declares all commands. Each group of commands has a module, which is
imported when one of them runs. Commands send requests with `connection.Connection`, and print
responses with ``printer``.
"""
