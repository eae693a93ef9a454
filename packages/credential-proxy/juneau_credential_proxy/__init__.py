"""The credential proxy: Pods call an HTTPS API without a key, and the proxy adds their ServiceAccount's key.

docs/operate/credential-proxy.md is the guide. The files of rules and the command are promises, but these
modules are not.

The core knows no Pods and no rules. It is `client_connection` and the modules that it imports: it reads a
client's requests, passes each to an upstream server with the headers that its caller gives, and masks the
answer.

The service is built on that core. `service` ends a Pod's TLS, `session` limits how long the connection and
its calls live, and `calls` applies the quotas and the rules of `configuration` to each call.
"""
