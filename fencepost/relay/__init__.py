"""The rules of the relay, which turns the rows of an application's outbox table into events."""
