"""Tapes: the event logs from which a run is replayed (paper 7.4). Torch is not needed here."""
