"""SQL that maintains and reads the rollups (statistics by period), and counts the backlog."""
