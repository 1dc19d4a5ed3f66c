"""Envelope encryption of payloads and endpoints, and its keys."""
