"""The shipped trainer: models, data, loop, evaluation and export."""
