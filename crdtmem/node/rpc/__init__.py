"""The control socket: a Unix socket, and the protocol of its connections."""
