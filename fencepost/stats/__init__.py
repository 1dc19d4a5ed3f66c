"""Calculations for delivery statistics and duration histograms. No I/O."""
