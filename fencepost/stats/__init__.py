"""Figures and histograms. No I/O."""
