"""gRPC channels, and conversions between messages and values."""
