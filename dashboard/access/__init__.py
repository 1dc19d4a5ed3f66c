"""What access rests on: cookies, customers' routes, cursors and error details."""
