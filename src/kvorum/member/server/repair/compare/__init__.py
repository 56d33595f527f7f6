"""Finds out whether this member's data is intact, and equal to that of the others.

- Continuously: `checkpoints` records checksums of the applied state, to which `digest` contributes.
  `peer_comparison` exchanges them, `majority_vote` decides who is right, and `divergence` acts.
- Regularly: `scrubber` reads everything, mostly in `scrub_subprocess`.
- If etcd's flags ask for it: `corruption` has etcd's three checks.
"""
