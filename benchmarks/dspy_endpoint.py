"""A model server stub with fixed latency and limited concurrency; excess requests queue.

`python -m benchmarks.dspy_endpoint SECONDS CONCURRENCY` prints its base URL when ready.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

#: The same answer in DSPy's two formats: field markers and XML.
MARKED = "[[ ## reasoning ## ]]\nnone\n\n[[ ## answer ## ]]\nyes\n\n[[ ## completed ## ]]"
XML = "<plan>\nnone\n</plan>\n<answer>\nyes\n</answer>"


def reply(text: str) -> bytes:
    """Encode a chat completion."""
    return json.dumps(
        {
            "id": "1",
            "object": "chat.completion",
            "created": 1,
            "model": "own",
            "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}],
            "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
        }
    ).encode()


def main() -> None:
    marked, xml = reply(MARKED), reply(XML)
    seconds, places = float(sys.argv[1]), threading.Semaphore(int(sys.argv[2]))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self) -> None:
            answer = marked if b"[[ ##" in self.rfile.read(int(self.headers["Content-Length"])) else xml
            with places:
                time.sleep(seconds)
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        daemon_threads = True
        request_queue_size = 256

    server = Server(("127.0.0.1", 0), Handler)
    print(f"http://127.0.0.1:{server.server_port}/v1", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
