"""Conversions of the messages, settings and files of earlier releases that all sides share."""
