"""A TCP gateway on loopback that forgets connections without telling anybody, as a NAT does."""

import contextlib
import select
import socket
import threading
import time


class Gateway:
    """From `listen` to `target`, each (host, port). A connection without a byte for `idle_s` joins
    `forgotten`: it stays open, and nothing passes."""

    def __init__(self, listen, target, idle_s):
        self.flows, self.forgotten = [], []
        self._target, self._idle_s, self._is_closed = target, idle_s, False
        self._listener = socket.create_server(listen)
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_closed = True
        self._thread.join(10)
        for end in (self._listener, *(end for flow in self.flows for end in flow)):
            end.close()

    def _run(self):
        used_s = {}
        while not self._is_closed:
            alive = [flow for flow in used_s if flow not in self.forgotten]
            ends = {end: flow for flow in alive for end in flow}
            for end in select.select([self._listener, *ends], [], [], 0.05)[0]:
                if end is self._listener:
                    flow = (end.accept()[0], socket.create_connection(self._target))
                    self.flows.append(flow)
                    used_s[flow] = time.monotonic()
                elif ends[end] in used_s and self._pass(end, ends[end]):
                    used_s[ends[end]] = time.monotonic()
                else:
                    used_s.pop(ends[end], None)
            idle = [flow for flow, at_s in used_s.items() if time.monotonic() > at_s + self._idle_s]
            self.forgotten += [flow for flow in idle if flow not in self.forgotten]

    @staticmethod
    def _pass(end, flow):
        """False once the connection has closed."""
        with contextlib.suppress(OSError):
            if data := end.recv(1 << 16):
                flow[end is flow[0]].sendall(data)
                return True
        for one in flow:
            one.close()
        return False
