"""The parts of the toolkit that wait, generated from the async ones."""
