"""Benchmarks of stores with gigabytes of data: ``--large`` and ``--cold``.

Both write ``--gigabytes`` of incompressible values, in no particular order of keys. A quarter of
the data overwrites earlier values, so that a compaction has work to do. Afterward, 20,000 small
puts displace the large transactions from the servers' recent log entries.

``--large`` runs one member. ``--memory-mib`` limits the member, the restore tool and the learner.
``--cold`` fills three members without limits. It then restarts each with an empty page cache, in
512 MiB of memory, and with reads limited to 3,000 per second and 125 MB/s, like a cloud volume. The
members share one disk, and neither writes nor latency are changed. All limits require root and
cgroup v1.

Except while filling, restarting and restoring, another process sends 100 puts of 1,000 bytes per
second to random existing keys. With ``--cold``, it also renews a lease with a TTL of 5 s every
second. The exit code is 1 if a step cannot finish, or if Kvorum has a lost put, a failed request,
an election, an expired lease or a process that is killed for memory.

Memory is the peak of the largest member or tool, sampled every 100 ms. Disk traffic is counted at
the device after a sync, so it includes other programs. Only the reads of ``--cold`` are counted by
cgroup: for all members together, and for the "measured member", which is the leader, or the
follower in ``cold-scrub``.

``--only`` selects steps, but the fill and ``cold-restart`` always run. With ``--keep``, the data
stays in ``--data-root`` for the next run with the same sizes, which first writes again what its
steps need and an earlier compaction or delete has removed.
"""
