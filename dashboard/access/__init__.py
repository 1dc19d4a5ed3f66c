"""Access rules for customers and tenant-bound tokens: routes, cursors and error details."""
