"""The name by which the fuzzer imports `juneau.sockets.kernel.tcp_socket`."""

from juneau.sockets.kernel.tcp_socket import TcpSocketFile as TcpSocketFile
