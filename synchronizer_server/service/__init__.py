"""The gRPC services: one module per service, translation only."""
