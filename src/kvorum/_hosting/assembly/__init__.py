"""Connects the parts of a member, and starts and stops them.

Start with `member.Member`, through which the ``kvorum`` command and all embedded members start.
`background_member` runs one in a thread. The other modules check the directory and the process
beforehand, and explain why a member has stopped.
"""
