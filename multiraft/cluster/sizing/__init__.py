"""Measuring ranges, and splitting or merging them by size and load."""
