"""Recognizes a script's own loaders and resumes them, in a run with fixed data shards."""
