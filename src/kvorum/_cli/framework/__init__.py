"""The code that ``kvorumctl`` and ``kvorumutl`` share.

Both declare their commands and flags as data (``argparser``). ``runner`` runs the commands, and
``helptext`` creates their help texts. ``go_format`` and ``table`` print in the formats of etcd's
tools.

Short commands must be fast, and most of their time goes into imports. So the module of a command is
only imported when the command runs, and the modules here only import what every command needs.
"""
