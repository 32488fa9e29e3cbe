"""The measurements of `make bench-waiting`."""
