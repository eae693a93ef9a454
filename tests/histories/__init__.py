"""Draws histories of changes and faults, runs them on three real node daemons, and judges all traffic.

    draw.py, steps.py   choose the steps of a history; store and read them
    rig/                carries the steps out, and sends packets
    model/              who may reach whom under one configuration, by the manual
    judge.py            compares what arrived with the model; excuses.py has the manual's exceptions
    virtual_services.py, forbidden_packets.py, traces.py, leftovers.py    further checks
    checker.py          joins them

To cover a new field, let an action of draw.py write it, and give its meaning to model/paths.py. If it opens
new addresses or ports, add them to `probes` in model/probes.py.
"""
