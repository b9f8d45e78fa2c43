"""Hugging Face models inside a user's module: their description, and their files."""
