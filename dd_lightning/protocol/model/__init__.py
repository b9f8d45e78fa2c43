"""Decides whether the learners have the same model, and what the run keeps of it.

That covers what becomes of each tensor, the fields in which learners must agree, files such as the
tokenizer, and the learners' own warnings about their models.
"""
