"""What `multiraft bench` is made of: hosts, load, faults, what is watched meanwhile, and the report.

hosts.py starts host processes and makes their groups; aging.py ages them; run.py measures one plan;
watch.py and footprint.py look at the hosts meanwhile; faults.py kills and pauses; fit.py asks how many groups
fit; report.py and charts.py make the page.
"""
