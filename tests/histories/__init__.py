"""Draws histories of changes and faults, runs them on three real node daemons, and judges all traffic.

    draw.py, steps.py   choose the steps of a history; store and read them
    rig/                carries the steps out, and sends packets
    model/              who may reach whom under one configuration, by the manual
    judge.py            compares what arrived with the model; excuses.py has the manual's exceptions
    virtual_services.py, forbidden_packets.py, traces.py, leftovers.py    further checks
    checker.py          joins them

To cover a new field, let an action of draw.py write it, and give its meaning to model/paths.py. If it opens
new addresses or ports, add them to `probes` in model/probes.py.

Each feature has its tests, but users combine features, and nodes learn of a change at different times. The
checker is built to find those faults:

- The model follows the manual, and imports nothing of juneau, whose mistakes it would otherwise repeat. If
  the two disagree, correct either the code or the manual.
- Every exception quotes the manual, and a test checks the quote. A list of known faults would hide new faults
  of the same shape.
- While nodes disagree, each object may be in any recent version, because Kubernetes does not order the
  watches of different kinds. But a Vpc or Subnet never stands for a later one of its name, and a Pod never
  lacks a policy that is older than itself.
- A failure prints its steps and not just its seed, because each draw depends on which earlier steps were
  accepted.
- The checker is no gate in CI, because even the same steps do not repeat the timing. It runs nightly and
  before a release, and each fault that it finds becomes an ordinary test.

We do not use Hypothesis' state machines, which need failures that repeat, and many runs to shrink one. Nor do
we use a Kubernetes cluster, where a Pod takes seconds to start, and a single watch cannot be delayed without
a proxy. So the checker imitates the kubelet and the EndpointSlice controller.
"""
