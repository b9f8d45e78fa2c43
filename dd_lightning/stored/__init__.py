"""Brings what earlier releases stored into today's form, so that other code knows one form.

Each module has the migrations of one format. They take plain values and return plain values, and
the format's reader applies them.
"""
