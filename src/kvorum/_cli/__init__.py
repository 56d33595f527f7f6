"""The programs ``kvorum``, ``kvorumctl`` and ``kvorumutl``."""
