"""`multiraft demo`: a local cluster, its workloads, the changes made to it, and the checks afterwards."""
