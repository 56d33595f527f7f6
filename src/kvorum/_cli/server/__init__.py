"""The program ``kvorum``, which runs a member."""
