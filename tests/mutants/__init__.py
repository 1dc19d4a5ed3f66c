"""Mutation testing: each mutant is one bug in a copy of the code, which a test must catch."""
