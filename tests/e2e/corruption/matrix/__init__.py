"""Damages real members in every pairwise combination of circumstances, and checks the repair.

`plan` lists the runs. For each, `origins` builds a cluster of `node`s, `workload` writes to it,
`damage` changes the files of one member, and `run` plays the operator and checks the result.
``python -m corruption.matrix`` does all runs; ``test_matrix.py`` does a few.
"""
