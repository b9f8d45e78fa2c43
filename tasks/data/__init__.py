"""Shared by the tasks: shards with a manifest, a build-once cache, a resumable shard stream, the
datamodule over them."""
