"""`NetworkMachine`: a Hypothesis state machine whose rules may be async, and may use a client library.

`machine` has what users subclass and import. `example` runs the network of one example, and `faults` has the
effects of the built-in rules. `real_network_guard` watches the code that runs between rules, and `reports`
helps to report a failure. See docs/decisions/0134-async-rules.md.
"""
