"""Pure judges of the learners: their losses, batches, rates and stalls."""
