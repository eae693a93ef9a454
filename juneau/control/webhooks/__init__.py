"""The admission webhooks, which the Kubernetes API server calls for each change."""

from juneau.deprecated import forward

forward(globals())
