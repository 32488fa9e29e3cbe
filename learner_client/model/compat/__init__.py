"""Conversions of the state of earlier releases that need the live model or optimizer."""
