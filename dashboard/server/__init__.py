"""What happens to a request before Flask has it, or instead: admission and the short path."""
