"""`NetworkMachine`: a Hypothesis state machine whose rules may be async, and may use a client library.

`machine` has what users subclass and import, and `example` runs the network of one example. `drawing` chooses
the faults for each rule. `faults` and `upstream` apply those of the network, and `interruptions` those of the
event loop. `excuses` decides which failures they explain. `leaks` checks what is left after `teardown`.
`real_network_guard` watches the code that runs between rules. `shrinking` makes a failing example smaller,
and `reports` helps to report it.

Unlike a `ServerMachine`, a `NetworkMachine` does not fork. Its rules hold objects of a client library, and
bundles and preconditions must see those objects. We tried a twin of the machine in a forked process, but
preconditions cannot read the model there. The price is that a server's global variables outlast an example,
and that only a real timeout ends an endless loop.

Patching the standard library for each step costs about 2 ms. In return, a machine whose `teardown` is never
called leaves no simulated clock or socket behind. Faults that make a call fail are opt-in, because the model
must then allow both outcomes of that call.
"""
