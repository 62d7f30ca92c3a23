"""Network transports behind one interface.

base            the `Network`, `Connection` and `Receiver` protocols; peer credentials
asyncio, trio   TCP and unix sockets on each event loop
sockopts        keepalive, fork safety and other socket setup
unix            unix listeners and the credentials of their peers
windows         the transport for the asyncio loops of Windows
tls             TLS over any connection
"""
