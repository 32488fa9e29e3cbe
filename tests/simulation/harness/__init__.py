"""The fault simulation: shipped synchronizers and learners in virtual time, under seeded faults."""
