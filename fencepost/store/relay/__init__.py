"""The SQL that the relay runs, in the application's database and in Fencepost's."""
