"""The blocking recipes, generated from the async ones."""
