"""What the CNI plugin needs on a node: it connects the Pods of VPCs that kubelet starts.

The plugin, `cni/juneau-cni.c`, hands all other Pods to the cluster's own network.
"""

from juneau.deprecated import forward

forward(globals())
