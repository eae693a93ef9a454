apiVersion: v2
name: juneau-tenant
description: One tenant of juneau, with its namespace, Vpc, quota and role binding
# scripts/manifests writes the version.
version: 0.14.0
keywords: [networking, vpc, multi-tenancy]
