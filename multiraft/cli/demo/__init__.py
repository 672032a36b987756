"""`multiraft demo`: a local cluster, its workloads, the changes made to it, and the checks afterwards.

`--engine` shares only the command with that: engine.py and engine_host.py run on the load tester's hosts.
"""
