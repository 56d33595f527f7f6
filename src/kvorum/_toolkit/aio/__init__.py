"""The parts of the toolkit that wait, from which the blocking ones are generated."""
