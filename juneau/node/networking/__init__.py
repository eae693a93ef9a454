"""The node's kernel state: links, namespaces, routes, rules and nftables tables.

Start with `host_link`, which explains the link to the host network, and `host_network`, which maintains it.
"""
