"""The learner's pure logic, without clocks, randomness, threads, tensors or network calls."""
