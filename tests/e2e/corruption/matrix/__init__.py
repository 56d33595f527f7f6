"""Corrupts real members under many different conditions, and checks that they are repaired. The
cases are chosen to give pairwise coverage of the conditions.

`pairwise_cases` lists the cases. For each case, `cluster_builder` builds a cluster, `workload`
writes to it, `file_corruption` corrupts the files of one member, and `case_runner` acts as the
operator and checks the result. ``python -m tests.e2e.corruption.matrix`` runs all cases, and
``test_corruption_matrix.py`` runs a few.

`history_recorder` checks that the request history is linearizable. The history starts just before
the corruption and normally ends with the final reads. It ends early if the operator has to accept
data loss.
"""
