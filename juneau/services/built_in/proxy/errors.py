"""The reasons why a proxy request fails, with their counters and status codes."""

from __future__ import annotations

from enum import Enum


class Reason(Enum):
    """Why a request has failed. Each value has the counter's name, the HTTP status, and the error type for
    `Proxy-Status` (RFC 9209).
    """

    BAD_REQUEST = "proxy.bad_request", 400, "http_request_error"
    SLOW_REQUEST = "proxy.slow_request", 408, "http_request_error"
    LARGE_HEADER = "proxy.large_header", 431, "http_request_error"
    NOT_ALLOWED = "proxy.forbidden.not_allowed", 403, "http_request_denied"
    CLUSTER_POLICY = "proxy.forbidden.cluster_policy", 403, "http_request_denied"
    SPECIAL = "proxy.forbidden.special", 403, "destination_ip_prohibited"
    API = "proxy.forbidden.api", 403, "destination_ip_prohibited"
    NODE = "proxy.forbidden.node", 403, "destination_ip_prohibited"
    TENANT = "proxy.forbidden.tenant", 403, "destination_ip_prohibited"
    PRIVATE = "proxy.forbidden.private", 403, "destination_ip_prohibited"
    RATE_LIMITED = "proxy.rate_limited", 429, "http_request_denied"
    TOO_MANY = "proxy.too_many", 503, "connection_limit_reached"
    NO_MEMORY = "proxy.no_memory", 503, "connection_limit_reached"
    NOT_READY = "proxy.not_ready", 503, "proxy_configuration_error"
    NO_ADDRESS = "proxy.no_address", 502, "dns_error"
    CONNECT_FAILED = "proxy.connect_failed", 502, "destination_unavailable"
    CONNECT_TIMEOUT = "proxy.connect_timeout", 504, "connection_timeout"
    BAD_RESPONSE = "proxy.bad_response", 502, "http_protocol_error"
    SERVER_GONE = "proxy.server_gone", 502, "connection_terminated"
    CLIENT_GONE = "proxy.client_gone", 400, "http_request_error"
    IDLE = "proxy.idle", 504, "connection_read_timeout"

    def __init__(self, event: str, status: int, error_type: str) -> None:
        self.event = event
        self.status = status
        self.error_type = error_type


class Failure(Exception):
    """A request has failed. The client gets the text in an error response, unless its response has begun."""

    def __init__(self, reason: Reason, text: str, rule: str = "") -> None:
        super().__init__(text)
        self.reason = reason
        self.rule = rule
        """The title of the ClusterNetworkPolicy rule that has denied the request, or "" for other failures.
        It goes into the flow log; the client does not learn it.
        """
