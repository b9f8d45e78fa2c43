"""Reads the settings that people type, and keeps their secrets out of all records."""
