"""The resources and the admission rules: pure functions, used by the lab and by the webhooks."""

from juneau.deprecated import forward

forward(globals())
