"""What each counter of `juneau drops` means. A test compares the names with those in the code."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple


class CounterHelp(NamedTuple):
    text: str = ""
    is_failure: bool = False
    """Whether the counter counts failures to serve a client: drops, refusals and errors. The status page and
    `juneau services` show those.
    """
    is_traffic: bool = False
    """Whether the counter counts normal traffic, which `juneau drops` shows only with `--all`."""


def meaning(name: str, table: Mapping[str, CounterHelp]) -> CounterHelp:
    """Return the help for a counter, or for its family (`ip.bad_*` for `ip.bad_checksum`).

    The help is empty if the table has neither.
    """
    if name not in table:
        families = (key for key in table if key.endswith("*") and name.startswith(key[:-1]))
        name = max(families, key=len, default="")
    return table.get(name, CounterHelp())


def explain(name: str, table: Mapping[str, CounterHelp]) -> str:
    return meaning(name, table).text


def _table(*, failures: str, events: str, traffic: str = "") -> Mapping[str, CounterHelp]:
    """Build a table from three texts, in which each line has a counter's name and its explanation."""
    return {
        name: CounterHelp(text, is_failure=lines is failures, is_traffic=lines is traffic)
        for lines in (failures, events, traffic)
        for name, text in (line.split(maxsplit=1) for line in lines.strip().splitlines())
    }


PLANE: Final = _table(
    failures="""
bpf.not_encrypted      drop: a clear packet of the VXLAN overlay, although this node requires encryption
bpf.unknown_node       drop: through the VXLAN overlay, but not from a node of the cluster
bpf.unknown_nic        drop: the interface belongs to no known Pod
bpf.unknown_subnet     drop: the Subnet is not in the BPF maps (yet)
bpf.malformed          drop: an Ethernet, IPv4 or ARP header is invalid or cut short
bpf.vlan               drop: the frame has a VLAN tag
bpf.ipv6               drop: IPv6, which is not supported
bpf.not_ip             drop: neither IPv4 nor ARP
bpf.spoofed_mac        drop: the source MAC is not the Pod's
bpf.spoofed_ip         drop: the source address is not the Pod's, nor one that it may forward to this Pod
bpf.spoofed_arp        drop: the sender in an ARP packet is not the Pod
bpf.arp_not_request    drop: an ARP packet that is not a request; replies from Pods are not needed
bpf.arp_own_address    drop: an ARP request for the Pod's own address (duplicate address detection)
bpf.arp_unknown        drop: an ARP request for an address that does not exist in the Subnet
bpf.broadcast          drop: IPv4 to a broadcast or multicast MAC
bpf.ttl_exceeded       drop: the TTL expired while routing to another Subnet
bpf.no_route           drop: no route of the VPC, or of a TransitGateway, matches the destination
bpf.to_gateway         drop: the destination is the gateway of another Subnet
bpf.foreign_vip        drop: the destination is a virtual address of another Subnet
bpf.no_neighbour       drop: no connected Pod has the destination address
bpf.cross_vpc          drop: a wrong entry in the route map points into another VPC
bpf.unknown_mac        drop: no other Pod of the Subnet has the destination MAC
bpf.no_tap             drop: sent to a service while juneau is not running
bpf.blackhole          drop: a route of type blackhole, or one without its target or a ready router
bpf.no_endpoint        drop: no accepted VpcEndpoint, and no Service that the VPC may use, has the address
bpf.ip_options         drop: IP options, such as source routing, to or from an endpoint or an isolated Pod
bpf.lost_fragment      drop: a fragment before the first one, to or from an endpoint or an isolated Pod
bpf.no_flow            drop: a backend's reply without a conntrack entry, mostly after the connection closed
bpf.no_source          drop: this node has no SNAT address in the backend's VPC (ServiceNATAttachment)
bpf.no_source_port     drop: this node has no SNAT port left for the backend
bpf.no_caller_address  drop: a Service uses caller addresses, and the client's VPC, node or Pod has none
bpf.too_many_flows     drop: a new connection of a VPC at its flow quota, which includes just closed flows
bpf.conntrack_quota    drop: a new connection of a VPC that is at its quota of the node's conntrack table
bpf.vpc_bandwidth      drop: traffic across the node's link above the spec.bandwidth of its Vpc
bpf.pod_bandwidth      drop: traffic across the node's link above a bandwidth annotation of its Pod
bpf.no_backend_link    drop: the backend of an endpoint is not connected (yet)
bpf.too_big_of_client  drop: a client's ICMP fragmentation needed, which would lower the MTU for others too
bpf.no_way_back        drop: the receiver has no return route to the sender's Subnet
bpf.policy_ingress     drop: the receiver's NetworkPolicies, or a ClusterNetworkPolicy, deny the packet
bpf.policy_egress      drop: the sender's NetworkPolicies, or a ClusterNetworkPolicy, deny the packet
bpf.gateway_forbidden  drop: NATGateway egress to nodes, the API server, ordinary Pods, Services or metadata
bpf.gateway_private    drop: a private address that the NATGateway does not list in spec.allowedPrivateCIDRs
bpf.gateway_domain     drop: no DNS answer for the NATGateway's spec.allowedDomains opened address and port
bpf.gateway_expired    drop: the DNS answer that opened the address has expired; the client must ask again
bpf.gateway_protocol   drop: a NATGateway carries only TCP, UDP and ping
bpf.gateway_not_ready  drop: the node has not synced the cluster's addresses or the NATGateway yet
nft.bypassed           drop: another BPF program has passed it to the node, before juneau's could run
bpf.egress_address     drop: this node does not know the egress address as one of the packet's Vpc
nft.egress_mismatch    drop: from a NATGateway with an egress address, but SNATed to another address
nft.egress_foreign     drop: the kernel has given an egress address to other traffic; is it a primary address?
nft.egress_no_flow     drop: TCP to an egress address without a conntrack entry, as after a failover
nft.egress_interface   drop: another node routes the egress address to the wrong interface of this one
nft.gateway_to_node    drop: from a NATGateway to an address of the node itself
nft.gateway_rewritten  drop: from a NATGateway to an address that the node DNATs, as kube-proxy does
nft.gateway_never      drop: from a NATGateway into the cluster, although BPF let it pass
nft.gateway_invalid    drop: from a NATGateway, but invalid or untracked for the node's conntrack
nft.gateway_unasked    drop: to the SNAT address of NATGateways, but not a reply
bpf.foreign_service    drop: from a worker process, but not from an address of its own services
maps.full              writes that failed because a BPF map was full; the log has its name
tap.overflow           drop: juneau read the TAP too slowly; counted since the TAP was created
rx.short               drop: too short for an Ethernet and an IPv4 header
rx.no_stamp            drop: a frame on the TAP that juneau's BPF program did not send
rx.not_ip              drop: not IPv4
rx.unknown_nic         drop: from an interface that belongs to no Pod any more
rx.wrong_subnet        drop: the frame is marked with another Subnet than the Pod's
rx.no_stack            drop: the VPC does not exist any more
rx.gso_kind            drop: a GSO packet of a kind that the stacks do not support
rx.stack_error         drop: the stack raised an exception; the log has the traceback
tx.would_block         drop: the send buffer of the Pod's interface is full (send_buffer_bytes)
tx.no_buffers          drop: the kernel had no buffer for the packet
tx.too_big             drop: larger than the MTU of the Pod's interface
tx.link_down           drop: the Pod's interface is down
tx.no_device           drop: the Pod's interface does not exist any more
tx.no_path             drop: the Pod does not exist any more
tx.error               drop: the kernel refused the packet for another reason
""",
    events="""
bpf.arp_reply          ARP requests answered
bpf.port_in_drain      ICMP errors and RSTs withheld in a drain, as another worker may have that socket
bpf.to_service         packets passed to the stacks
bpf.dns_cached         DNS queries answered from the kernel cache
bpf.dns_stale          DNS queries answered from the kernel cache while the DNS service did not run
bpf.routed             packets passed to a Pod in another Subnet
bpf.switched           packets passed to a Pod in the same Subnet
bpf.to_peer            packets passed to a Pod in another VPC
bpf.from_node          packets from other nodes, passed to a Pod here
bpf.from_worker        packets passed from worker processes to Pods
bpf.probe              packets of the kubelet's probes and hooks, in both directions
nft.probe_unrouted     drop: a packet of a probe whose Pod was deleted; it would have left the node
bpf.to_backend         packets passed from clients of endpoints to backends
bpf.to_client          packets passed from backends to clients of endpoints
bpf.opened             connections to endpoints opened; for UDP, flows between two ports
bpf.removed            connections to endpoints removed: closed, or their backend is deleted
bpf.audited_ingress    flows that the receiver's policies would deny; they pass in audit mode
bpf.audited_egress     flows that the sender's policies would deny; they pass in audit mode
bpf.untracked          allowed packets above a VPC's quota of policy flows; replies may be denied
bpf.not_logged         packets above a VPC's quota of flow log records; forwarding is not affected
flows.evicted          connections to endpoints evicted because the table was full: the idle ones
flows.woken            segments to clients that waited for a backend that is deleted, to reset them
flows.keepalives       segments to silent clients of an egress address, so that a new holder learns the flow
rx.frames              frames read from the TAP
rx.batches             batches of frames read from the TAP
rx.read_error          failures to read the TAP; juneau then opens it again
rx.reopened            times the TAP was opened again
tx.slow_pod            packets sent by a thread, because the Pod makes receiving them expensive
""",
)

STACK: Final = _table(
    failures="""
ip.bad_*               drop: this field of the IP header or of an IPv6 extension header is invalid
ip.bad_fragment        drop: a fragment without data, or with an invalid length
ip.not_ours            drop: the destination is not an address of the stack
ip.martian_source      drop: the source cannot be the address of a host
ip.unknown_protocol    drop: neither ICMP, TCP nor UDP; answered by protocol unreachable
ip.fragment_too_long   drop: the datagram would exceed 65,535 bytes
ip.fragment_duplicate  drop: an exact duplicate
ip.fragment_overlap    drop: overlaps or contradicts another fragment, or comes after one that did
ip.output_full         drop before sending: ICMP or UDP above output_packets or output_bytes
ip.link_error          drop: a read or write of `open_stack` failed, as its link is down or full
icmp.bad_*             drop: this field of the ICMP header is invalid
icmp.echo_rate_limited drop: an echo request above the rate limit
icmp.ignored           drop: a message type that the stack does not act on
icmp.not_our_packet    drop: the error quotes a packet of another host or protocol
udp.bad_*              drop: this field of the UDP header is invalid
udp.closed_port        drop: no socket is bound to the port; answered by port unreachable
udp.socket_full        drop: the service reads too slowly; its queue is above udp_socket_bytes
udp.stack_full         drop: the queues of all sockets of the VPC together are above udp_bytes
udp.socket_limit       refused: a bind above udp_sockets
udp.too_big            refused: a send above 65,507 bytes (IPv6: 65,527)
udp.no_path            refused: a send to an address that no Pod on this node has
udp.icmp_error_unknown drop: an ICMP error for no open socket
tcp.drop.malformed     drop: the segment is shorter than its header
tcp.drop.checksum      drop: wrong checksum
tcp.drop.no_syn        drop: a segment that cannot open a connection, sent to a listener
tcp.drop.no_ack        drop: no ACK flag in a segment that should complete a handshake
tcp.drop.stray_reset   drop: a RST that belongs to no connection
tcp.drop.no_timestamp  drop: the negotiated timestamp option is missing (RFC 7323 3.2)
tcp.drop.paws          drop: the timestamp is older than the last one (PAWS, RFC 7323 5)
tcp.drop.out_of_window drop: outside the receive window; answered by an ACK
tcp.drop.unacceptable_ack drop: the ACK is for data not sent yet, or far too old (RFC 5961 5.2)
tcp.drop.accept_queue_full drop: SYN or last ACK while the accept queue is full; the peer retransmits it
tcp.drop.connection_limit drop: a SYN or last ACK above the limit of connections per VPC or Pod
tcp.drop.syn_queue_full drop: a SYN above the limit of half-open connections while SYN cookies are off
tcp.drop.buffer_limit  drop: data above the limit of received bytes per VPC or Pod (buffered_bytes)
tcp.drop.buffers_full  refused: a new connection, because stalled ones fill the buffers of the VPC or Pod
tcp.drop.connection_burst drop: a SYN or last ACK above the new connections of all VPCs in one second
tcp.drop.replies_full  drop before sending: a RST, because too many are queued
tcp.drop.icmp_not_in_flight drop: an ICMP error about a segment that is not in flight
tcp.no_connection      segments to a closed port, answered by a RST
tcp.unsent_quota       connections reset: services wrote far more than the Pod read
tcp.out_of_memory      connections reset: stalled ones of all VPCs have used up the memory for buffers
tcp.tls_limit          connections reset: the VPC is at its quota of TLS connections
tcp.timed_out          connections that timed out: retransmissions, keepalive or user timeout
""",
    events="""
ip.fragments           fragments received
ip.reassembled         datagrams made from fragments
ip.fragment_limit      incomplete datagrams removed to keep fragment_bytes or fragment_datagrams
ip.reassembly_timeout  datagrams that were not complete in time
icmp.echo_replies      echo requests answered
icmp.errors_sent       ICMP errors sent
icmp.error_rate_limited ICMP errors not sent because of the rate limit
icmp.error_about_error ICMP errors not sent, because the packet was itself an ICMP error
icmp.in_*              ICMP errors received, by meaning
udp.icmp_*             ICMP errors received for a socket, by meaning
tcp.resets_sent        RSTs that answer a segment, for example one to a closed port
tcp.resets_limited     such RSTs that were not sent because of the rate limit
tcp.challenge_acks     challenge ACKs for a RST, SYN or ACK that may be forged (RFC 5961)
tcp.challenge_ack_limited challenge ACKs and similar replies not sent because of the rate limit
tcp.connection_limit   active opens refused because of the limit of connections per VPC or Pod
tcp.data_after_close   segments with data after the service closed the connection; answered by a RST
tcp.embryo_expired     half-open connections that timed out without the last ACK of the handshake
tcp.embryo_reset       half-open connections that the peer reset
tcp.out_of_order       segments with data that was not next in order
tcp.path_mtu_lowered   ICMP messages, or timeouts of large segments, that lowered a path MTU
tcp.retransmission_timeouts retransmission timeouts (RTO)
tcp.retransmitted_segments retransmissions; a GSO packet counts once
tcp.tail_loss_probes   tail loss probes sent (RFC 8985)
tcp.syn_cookies_sent   SYNs answered with a SYN cookie
tcp.syn_cookies_accepted connections opened by a SYN cookie
tcp.time_wait_overflow TIME-WAITs ended early because of the limit per VPC
tcp.time_wait_reused   TIME-WAITs ended by a newer SYN
tcp.fin_wait_2_timeout connections closed by the service whose peer sent no FIN in time
""",
    traffic="""
ip.received            packets received; a GSO packet counts once
ip.sent                packets sent; a GSO packet counts once
udp.received           datagrams delivered to sockets
udp.sent               datagrams sent by sockets
""",
)

SERVICE: Final = _table(
    failures="""
tcp.handler_errors     handlers that failed; the log has the reason
tcp.refused_connections connections reset: the service has too many already
tcp.refused_per_client connections reset: the service has too many from this Pod already
client_address_on_node  the service has sent to the node's network at an address that a client has too
not_a_client           refused: a socket of the service and a Pod that is not its client
drain.cut_connections  connections reset because their worker was replaced or stopped
drain.cut_requests     requests to a web application that had not finished at the end of a drain
drain.cut_handlers     TCP and UDP handlers that had not finished at the end of a drain
udp.dropped_queue_full drop: too many requests wait for a handler
udp.handler_errors     handlers that raised an exception; the log has the traceback
udp.handler_timeouts   handlers cancelled because they took longer than timeout_s
dns.ignored            drop: not a DNS query
dns.forward.mismatched drop: an upstream server's response to another query
ntp.ignored            drop: not the request of an NTP client
ntp.rate_limited       drop: the Pod sends requests too often; one in 16 s gets the reply RATE
ntp.unsynchronised     replies that report an unsynchronised clock
syslog.tls_errors      connections of Pods closed: TLS has failed, or the node has no certificate
syslog.sink_errors     connections to the sink that failed or broke; the log has the reason
syslog.dropped_rate_limited drop: the Pod sends datagrams faster than it may
syslog.dropped_queue_full drop: the oldest message, because too many wait for the sink
syslog.dropped_in_transit drop: messages that were being written when the connection to the sink ended
syslog.dropped_stopped drop: messages that still waited for the sink when the service stopped
proxy.forbidden.not_allowed refused (403): the server is not in `allow`, or is in `deny`
proxy.forbidden.cluster_policy refused (403): an Admin rule of a ClusterNetworkPolicy denies the server
proxy.forbidden.special refused (403): a loopback, link-local, metadata, multicast or IPv6 address
proxy.forbidden.api    refused (403): an address of the API server
proxy.forbidden.node   refused (403): an address of a node
proxy.forbidden.tenant refused (403): an address of a Subnet, a Service or an endpoint pool
proxy.forbidden.private refused (403): a private address that is not itself in `allow`
proxy.bad_request      refused (400): invalid or ambiguous HTTP
proxy.slow_request     refused (408): the header did not arrive in time
proxy.large_header     refused (431): the header has too many bytes or fields
proxy.rate_limited     refused (429): the Pod or its VPC opens connections to servers too often
proxy.too_many         refused (503): the Pod or its VPC is at its quota of connections to servers
proxy.no_memory        refused (503): the buffers of the Pod or of its VPC may not grow any more
proxy.not_ready        refused (503): Subnet default or Service default/kubernetes is not known (yet)
proxy.no_address       answered by 502: the VPC's DNS finds no IPv4 address for the name
proxy.connect_failed   answered by 502: the server refuses, or the node has no route to it
proxy.connect_timeout  answered by 504: the server did not accept the connection in time
proxy.bad_response     responses with invalid or ambiguous HTTP
proxy.server_gone      requests and tunnels whose server ended the connection too early
proxy.idle             requests and tunnels ended after idleSeconds or tunnelIdleSeconds
caller-lookup.bad_request refused (400 or 404): invalid HTTP, an unknown path, or not an IPv4 address
caller-lookup.over_quota refused (429): the backend asks too often
caller-lookup.other_node refused (403): the caller is on another node than the backend
caller-lookup.unknown  refused (403): no Pod with that address has called this backend in the last 60 s
dns.SERVFAIL           responses with this response code
dns.REFUSED            responses with this response code
""",
    events="""
bind_errors            listeners that could not be bound; the log has the reason
unbind_errors          listeners that could not be removed completely; the log has the reason
tcp.client_gone        handlers that ended because the client closed or reset the connection, or vanished
tcp.handler_outlived   handlers cancelled because they ran long after their connection had ended
tcp.handler_would_not_stop handlers that went on although they were cancelled
tcp.idle               connections reset after idle_s seconds without data in either direction
http.server.5xx        responses of a web application with a status of 500 or more
udp.responses_too_late responses not sent, because the service was unbound in the meantime
dns.cache.stale        queries answered with an expired reply, because no upstream server answered
dns.cache.failures     queries not forwarded, because the same one has just failed
dns.unknown_tenant     answered by SERVFAIL: the Subnet is not known (yet)
dns.denied             answered by NXDOMAIN: the Subnet has no egress to the name, or dns.allow lacks it
dns.grants.untrusted   replies that gave no DNS grant, because they are not from the node's nameservers
dns.grants.too_many    replies with so many addresses that only some got a DNS grant
dns.grants.failed      answered by SERVFAIL: the kernel did not accept a DNS grant
dns.grants.rate_limited  answered by SERVFAIL: the Vpc has written too many DNS grants in this second
dns.forward.joined     queries not forwarded, because the same one was already in flight
dns.forward.queued     queries that waited in their Pod's queue, because too many were in flight
dns.forward.tcp        queries forwarded again over TCP, because the answer was truncated
dns.forward.timeouts   upstream servers that did not answer in time
dns.forward.errors     upstream servers that could not be reached or sent an invalid answer
dns.forward.out_of_time queries that no upstream server answered in time
dns.forward.no_upstream answered by SERVFAIL: no upstream server is configured
dns.forward.too_many   answered by SERVFAIL: too many forwarded queries are unanswered
dns.forward.too_many_per_client answered by SERVFAIL: too many queries of this Pod are unanswered
dns.forward.loop       test queries that an upstream server forwarded back to us; that server is then skipped
dns.rcode_other        responses with a response code that has no name here
dns.*                  responses with the response code in the counter's name, as in dns.NXDOMAIN
syslog.received        messages taken from Pods
syslog.forwarded       messages sent to the sink
syslog.truncated       messages that are forwarded without their end
syslog.parse_errors    messages with a missing or wrong header; they are forwarded as text
syslog.slowed          pauses of TCP connections, because the Pod sends faster than it may
syslog.interrupted     connections of Pods that were reset, or ended before all their data was read
proxy.status.*         responses of servers or the proxy by class of status, as in proxy.status.5xx
proxy.audited          connections that a ClusterNetworkPolicy would deny; they pass in audit mode
proxy.slowed           transfers left with small buffers: the Pod or its VPC is at its quota of large ones
proxy.client_gone      requests and tunnels whose client ended the connection too early
caller-lookup.not_a_caller_address refused (403): no caller address, as for a probe or a Pod of the same Vpc
proxy.not_logged       lines left out of the access log, because there were too many
""",
    traffic="""
bound                  listeners bound so far
tcp.accepted           connections passed to the service
tcp.served             handlers that returned normally
http.server.requests   requests passed to a web application
udp.requests           datagrams passed to the handler
udp.responses          responses sent
caller-lookup.found    answers that name a Pod
dns.queries_tcp        queries received over TCP
dns.queries_udp        queries received over UDP
dns.cache.hits         queries answered from the cache
dns.kernel_cache.hits  queries answered from the kernel cache; the other counters include them
dns.cache.misses       queries for external names whose answer was not in the cache
dns.forward.queries    queries forwarded to upstream servers
proxy.requests         requests to the HTTP proxy, CONNECT included
proxy.tunnels          tunnels opened by CONNECT
proxy.bytes_up         bytes passed on to servers
proxy.bytes_down       bytes passed on to clients
dns.NOERROR            responses with this response code
proxy.status.2xx       responses with such a status code
proxy.status.3xx       responses with such a status code
""",
)
