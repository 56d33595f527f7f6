"""Converts an archive in place. The content of backups has never changed, so nothing is decrypted.

=======  ==========================================================================================
version  names, where version 4 has ``TIME-SEQUENCE-SIZE-WRITER-RANDOM-DIGEST``
=======  ==========================================================================================
1        ``TIME-RANDOM-CRC``, with the CRC-32 of the object. Nothing is signed
2        the same, then ``-DIGEST-KEY-SIGNATURE``. Each member has its own key, and ``keys/`` has
         *endorsements*, by which one key vouches for another. ``lineage/`` may have records
3        ``TIME-SEQUENCE-SIZE-RANDOM-CRC``, signed like version 2, with records that have a cutoff
=======  ==========================================================================================

Read ``names.py``, ``inventory.py`` (what is there, and whether it is authentic), ``renaming.py``,
``lineages.py``, and then ``conversion.py``, which puts the steps in order.
"""
