"""Finds out whether this member's data is intact, and equal to that of the others.

- Continuously: `checkpoints` records checksums of the applied state, to which `digest` contributes.
  `peer_comparison` exchanges them, `majority_vote` decides who is right, and `divergence` acts.
- Regularly: `scrubber` reads everything, mostly in `scrub_subprocess`.
- If etcd's flags ask for it: `corruption` has etcd's three checks.

A scrub checks the index against a hash of each record's key and revision, so it reads the records
once, in order. Beyond six million records, it looks up the rest one by one. It takes a fifth of the
disk's time, and so do the hashes that it requests from all members.

A scrub's finding is only a reason to look again, because the scrub runs in another process while
the member writes. The member repeats the check with its own view of the files. If a page could
crash it, it restarts and checks the closed files.
"""
