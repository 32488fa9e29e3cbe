"""What every RPC passes through: access control, limits, decoding and error statuses."""
