apiVersion: v2
name: juneau
description: VPCs for Kubernetes, each with its own DNS, time server and private endpoints
# scripts/manifests writes both versions.
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.31.0-0"
keywords: [networking, vpc, cni, dns]
