"""Corrupts real members under every pairwise combination of conditions, and checks the repair.

`pairwise_cases` lists the cases. For each case, `cluster_builder` builds a cluster, `workload`
writes to it, `file_corruption` corrupts the files of one member, and `case_runner` acts as the
operator and checks the result. ``python -m tests.e2e.corruption.matrix`` runs all cases, and
``test_corruption_matrix.py`` runs a few.

`history_recorder` checks that all responses from just before the corruption to the final reads are
linearizable. If the operator has to give up data, the history ends at that moment.
"""
