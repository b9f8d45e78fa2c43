"""Decides when the syncers write checkpoints, and which of them belong together.

The files themselves are written in `syncer/`.
"""
