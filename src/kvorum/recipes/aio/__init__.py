"""The async recipes, from which the blocking ones are generated."""
