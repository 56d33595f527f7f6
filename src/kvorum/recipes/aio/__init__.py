"""The async recipes, from which the blocking ones are generated.

Recipes send every request through `call_context`, which decides how long they wait. Most of their
transactions have conditions that make a repetition harmless. Adding a job or an amount leaves no
lasting trace to check. So after a lost response, the recipe overwrites a key that the request
depends on, and then looks for the write in the history.

A recipe that has just written does not read first (`recipes.recent_state`). Instead, conditions
check what it remembers: that the counter is unchanged, that others cannot have used up a rate
limit, or that no job is ahead of the one that it takes.
"""
