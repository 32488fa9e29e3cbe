"""The built-in outer optimizers. The file ``name.py`` with the class ``Name`` registers one."""
