"""The script, the faults and the measurements of `make proof-soak`."""
