"""Reaches the pods of a fleet through the Kubernetes API."""
