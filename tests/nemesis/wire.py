"""Messages between the nemesis and its hosts, over a socket pair that no fault affects."""

import pickle
from contextlib import suppress

import trio

BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)


class Wire:
    def __init__(self, socket):
        self._stream, self._sending = trio.SocketStream(socket), trio.Lock()

    async def send(self, *message):
        """A closed peer shows as the end of `receive_all`."""
        data = pickle.dumps(message)
        async with self._sending:
            with suppress(*BROKEN):
                await self._stream.send_all(len(data).to_bytes(4) + data)

    async def receive_all(self, handle):
        data = bytearray()
        with suppress(*BROKEN):
            async for chunk in self._stream:
                data += chunk
                while len(data) >= (end := 4 + int.from_bytes(data[:4])):
                    handle(*pickle.loads(data[4:end]))
                    del data[:end]
