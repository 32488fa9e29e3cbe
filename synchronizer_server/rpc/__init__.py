"""Code shared by all RPCs: access control, limits, decoding and error statuses."""
