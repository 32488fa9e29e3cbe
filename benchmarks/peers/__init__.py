"""Three systems in the same training loop, for `make bench-peers` and `make bench-churn`."""
