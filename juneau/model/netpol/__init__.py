"""The NetworkPolicy compiler: from policies and Pods to the rule sets that BPF looks up. Pure."""
