"""Speed and size, as ratios within one run: `make bench-NAME`, benchmarks/README.md."""
