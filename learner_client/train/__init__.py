"""The built-in trainer: models, data, loop, evaluation and export."""
