"""TCP (RFC 9293 and the RFCs that extend it), sans-IO.

Each module imports only those above it in this list; the modules of one line do not import each other:

    settings, states, segment, timestamps, handshake, isn, cookies, timers, rtt, receive_queue, sendqueue
    header_builder, assembler, congestion, recovery
    sender, receiver    the two halves of a connection; only they change their fields
    shared_state        what all connections of a stack share
    control_block       a connection's state and its transitions        RFC 9293 3.3
    input               arriving segments                               3.10.7.3, 3.10.7.4
    output              segments to send                                3.7, 3.8
    timeouts                                                            3.10.8
    info, connection    calls of the application                        3.10.2 to 3.10.6
    listen, time_wait   passive opens; TIME-WAIT                        3.10.7.2, 3.10.7.4
    table               OPEN, CLOSED, and demultiplexing                3.10.1, 3.10.7.1
"""

from juneau.deprecated import forward
from juneau.netstack.tcp.connection import TcpConnection
from juneau.netstack.tcp.info import TcpInfo
from juneau.netstack.tcp.listen import TcpListener
from juneau.netstack.tcp.settings import TcpSettings
from juneau.netstack.tcp.states import State
from juneau.netstack.tcp.table import TcpLayer

__all__ = ["State", "TcpConnection", "TcpInfo", "TcpLayer", "TcpListener", "TcpSettings"]


forward(globals())
