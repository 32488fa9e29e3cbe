"""Data leases: which samples are free, leased or merged."""
