"""Decides when the syncer writes checkpoints.

The files themselves are written in `syncer/`.
"""
