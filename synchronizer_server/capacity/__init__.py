"""The resources that a model needs, those that a machine has, and the check between them."""
