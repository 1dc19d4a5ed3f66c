"""Request handling ahead of the Flask views: admission control and the publishing fast path."""
