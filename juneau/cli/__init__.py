"""The `juneau` command: a module per sub-command. Functions import slow modules only when they need them."""

from juneau.deprecated import forward

forward(globals())
