"""What the node makes in its kernel: links, namespaces, routes, rules and nftables tables."""

from juneau.deprecated import forward

forward(globals())
