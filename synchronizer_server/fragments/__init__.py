"""The tensors of a run: staged pushes, sums, commits and encoded updates."""
