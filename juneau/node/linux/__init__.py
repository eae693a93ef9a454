"""The node's kernel state: links, namespaces, routes, rules and nftables tables."""

from juneau.deprecated import forward

forward(globals())
