"""The read-only HTTP server: status page, metrics and health endpoints."""
