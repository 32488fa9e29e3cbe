"""The mathematics of the merge, without I/O. The outer step is in `decoupled_diloco.outer`."""
