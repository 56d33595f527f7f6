"""The async recipes, from which the blocking ones are generated.

Recipes send every request through a `RecipeCallContext`, which decides how long they wait.

A recipe that has just written does not read first (`_toolkit.recent_state`). Instead, conditions
check what it remembers: that the counter is unchanged, that others cannot have used up a rate
limit, or that no job is ahead of the one that it takes.
"""
