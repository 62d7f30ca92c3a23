"""Virtual time and a simulated network, which replace the real clock and sockets."""
