"""``kvorumctl doctor``: collects diagnoses from the members and prints the findings."""
