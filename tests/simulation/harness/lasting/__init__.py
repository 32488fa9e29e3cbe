"""Faults that never heal: a fleet must merge in spite of them if it safely can, or say why not."""
