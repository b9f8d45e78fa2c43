"""Keeps the names and import paths of earlier releases working."""
