"""Network transports behind one interface, for asyncio and trio."""
