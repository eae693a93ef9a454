"""Admission webhooks: what a Kubernetes API server asks about each change."""

from juneau.deprecated import forward

forward(globals())
