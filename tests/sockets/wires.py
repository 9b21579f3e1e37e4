"""JSON-RPC over two WebSocket libraries that know nothing of kv."""

import json
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from websockets import ConnectionClosed, Subprotocol
from websockets.sync.client import connect


class Wire(ABC):
    def __init__(self) -> None:
        self.last_id = 0
        self.unread: list[Any] = []

    @abstractmethod
    def send(self, *fragments: str) -> None:
        """Sends one message."""

    @abstractmethod
    def receive(self) -> Any:
        """The next message, or {"closed": CODE}."""

    @abstractmethod
    def close(self) -> None: ...

    def next(self) -> Any:
        """The next message other than a beat."""
        while (message := self.receive()).get("method") == "beat":
            pass
        return message

    def answer(self, method: str, **params: Any) -> Any:
        self.last_id += 1
        self.send(json.dumps({"jsonrpc": "2.0", "id": self.last_id, "method": method, "params": params}))
        answer = self.next()
        assert answer["jsonrpc"] == "2.0"
        assert answer["id"] == self.last_id
        return answer

    def call(self, method: str, **params: Any) -> Any:
        answer = self.answer(method, **params)
        assert "error" not in answer, answer
        return answer["result"]

    def event(self) -> Any:
        """The next event of the stream that the last call has opened, without those that may come at any time."""
        while not self.unread:
            message = self.next()
            assert message["method"] == "events"
            assert message["params"]["stream"] == self.last_id
            self.unread = [each for each in message["params"]["events"] if each["event"] not in ("progress", "trouble")]
        return self.unread.pop(0)


class Websockets(Wire):
    def __init__(self, url: str) -> None:
        super().__init__()
        self.stack = ExitStack()
        self.socket = self.stack.enter_context(connect(url, subprotocols=[Subprotocol("kv.v1")], proxy=None))
        assert self.socket.subprotocol == "kv.v1"

    def send(self, *fragments: str) -> None:
        self.socket.send(fragments if len(fragments) > 1 else fragments[0])

    def receive(self) -> Any:
        try:
            text = self.socket.recv()
        except ConnectionClosed as closed:
            return {"closed": closed.rcvd and closed.rcvd.code}
        assert isinstance(text, str)
        return json.loads(text)

    def close(self) -> None:
        self.stack.close()


class Ws(Wire):
    def __init__(self, url: str) -> None:
        super().__init__()
        command = ["node", str(Path(__file__).with_name("relay.mjs")), url]
        self.relay = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")

    def send(self, *fragments: str) -> None:
        print(json.dumps(fragments), file=self.relay.stdin, flush=True)

    def receive(self) -> Any:
        assert self.relay.stdout
        return json.loads(self.relay.stdout.readline())

    def close(self) -> None:
        self.relay.communicate()
        assert self.relay.returncode == 0
