"""Runs etcd's own unmodified test suites against Kvorum. Use ``make conformance`` to start them.

``robustness`` injects faults under load, then checks the watches, and that the history is
linearizable. It takes no seed, so a run cannot be replayed. ``e2e`` and ``common`` test the API,
flags, authentication and membership changes. None of them covers the features that only Kvorum has.

The results count scenario runs for ``robustness``, and top-level tests for the others. A test
counts as passed even if some subtests were skipped. Both servers skip the tests that need LazyFS or
etcd's previous release. Our build of etcd has no failpoints, so the control skips those tests, too.
An expected failure is recognized by the output of the whole test, so a listed subtest that fails
for another reason can go unnoticed.

etcd's checker can time out on a history with many unanswered writes, and then does not check the
watches either. So ``check_by_revision.go`` also checks every history, and a scenario fails if
either checker rejects it. Both use etcd's model of the key space. "Accepted by revision after a
timeout" is weaker than a pass, because the second checker cannot see:

- a wrong or missing error, such as "compacted" for a revision that still exists;
- a compaction that takes effect too early or too late, or a lease that expires too early;
- a wrong order among calls with the same revision, such as two grants of leases.

On a busy machine, some ``e2e`` tests miss their deadlines, above all
``TestCtlV3ConsistentMemberList``.
"""
