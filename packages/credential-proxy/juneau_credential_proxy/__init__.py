"""The credential proxy: Pods call an HTTPS API without a key, and the proxy adds their ServiceAccount's key.

docs/operate/credential-proxy.md is the guide. The file of rules and the command are promises, but these
modules are not.

A call takes this path: `service` ends the Pod's TLS, `session` reads a request, `configuration` decides on
it, and `forwarding` passes it to the upstream server and the answer back through `masking`.
"""
