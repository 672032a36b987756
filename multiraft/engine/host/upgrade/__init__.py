"""Converts data of the first release (4801187), whose records carry no format numbers.

Nothing outside this package reads those formats. It writes the lowest numbered format of each record and
spells that format out itself, so later changes to the engine or the store do not affect it.
"""
