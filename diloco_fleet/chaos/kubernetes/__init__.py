"""Injects faults into the pods of a fleet on Kubernetes."""
