"""Connections: TCP, TLS, stream adapters, sending without a copy, and the HTTP server."""
