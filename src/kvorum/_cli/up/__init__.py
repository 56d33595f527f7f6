"""``kvorum up`` sets up a secure cluster without requiring any expertise. Other machines join with
tokens.

It chooses the settings that a careful operator would choose, writes them to files, and then starts
the member like ``kvorum --config-file``. `member_files` decides what to do: `bootstrap` creates
the first member, and `join` adds the others. `finish_setup` runs once a member has started. The
rest is in `kvorum._hosting.provisioning`.
"""
