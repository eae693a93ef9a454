"""Controllers: each reconciles the objects of one kind, and reports the result in their status.

A controller is level-triggered: it compares actual and desired state, and does not rely on seeing each
change. So it may be stopped between any two writes.
"""

from juneau.deprecated import forward

forward(globals())
