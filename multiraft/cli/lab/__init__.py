"""What `multiraft bench` is made of: hosts, load, faults, what is watched meanwhile, and the report.

A plan (plan.py) is measured in one of two ways:

- run.py starts hosts (hosts.py) that make the load inside themselves (bench_host.py, loads.py);
- clients.py starts clients (client.py, client_load.py) that load a temporary cluster (served.py) or a running
  one (connected.py), and reads the hosts' metrics (scrape.py).

Both have the same loads on the database (store_loads.py), aging (aging.py) and faults (faults.py). meter.py
counts operations, results.py adds them up, and limits.py judges them. watch.py and footprint.py look at local
hosts meanwhile; fit.py asks how many groups fit; report.py and charts.py make the page.
"""
