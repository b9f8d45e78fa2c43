"""How messages travel: rendezvous, encrypted channels, and the codec of their payloads."""
