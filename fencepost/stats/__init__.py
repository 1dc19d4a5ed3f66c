"""Figures, histograms and alerts. No I/O."""
