"""The release's number. The build reads it from here, so that it is right in any checkout."""

__version__ = "0.10.0"
