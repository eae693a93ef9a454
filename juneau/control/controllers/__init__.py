"""Controllers: each makes the objects of one kind true, and writes in their status what it did.

A controller compares what is with what should be, and never relies on having seen each change. So it may be
stopped between any two writes.
"""

from juneau.deprecated import forward

forward(globals())
