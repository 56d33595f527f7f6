"""``kvorum up`` sets up a secure cluster without requiring any expertise. Other machines join with
tokens.

It chooses the settings that a careful operator would choose, writes them to files, and then starts
the member like ``kvorum --config-file``. `bootstrap` creates the first member, `join` adds the
others, and `finish_setup` runs once a member has started. The rest is in `kvorum.provisioning`.
"""
