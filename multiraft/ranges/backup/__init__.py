"""Consistent backups.

On the hosts, `cut` finds one moment for all ranges, `pins` keeps their state at that moment, and `pages`
reads it. On any machine, `copy` writes the files, and `chain` reads a backup together with its bases.
"""
