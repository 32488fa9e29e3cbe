"""`diloco doctor`: whether this machine can take part in a fleet, found out without joining it."""
