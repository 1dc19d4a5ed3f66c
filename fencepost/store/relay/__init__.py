"""The relay's statements, in the application's database and in Fencepost's."""
