"""The resources and the rules of admission: pure functions, used by the lab and by the webhooks."""

from juneau.deprecated import forward

forward(globals())
