"""One group on this host: what programs call, what waits for an answer in it, its members.

`host_state.py` is what all parts of a host share: groups, clock, and who has work. Nothing here knows of
other hosts, or of the pass.
"""
