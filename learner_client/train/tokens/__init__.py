"""Stores the tokens of a corpus and reads them back."""
