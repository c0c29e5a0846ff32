"""A user who runs scripts with `meshnode exec`, and the vendor that they call."""

import http.server
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

KEY = "my-own-key-7f3a9c1b"
ASK = """
import json, os, sys, urllib.error, urllib.request
def ask(text, base=None, key=None):
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": text}], "max_tokens": 100}
    headers = {"content-type": "application/json", "authorization": "Bearer " + (key or os.environ["OPENAI_API_KEY"])}
    url = (base or os.environ.get("OPENAI_BASE_URL", "https://api.openai.com/v1")) + "/chat/completions"
    reply = urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers))
    return json.load(reply)["choices"][0]["message"]["content"]
"""


class Vendor(http.server.BaseHTTPRequestHandler):
    """Charges about a tenth of a cent for a request. It rejects one that says "reject", and quotes the key."""

    def do_GET(self):
        self.server.keys.append(self.headers["authorization"])
        self.respond(200, {"data": [], "path": self.path})

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.keys.append(self.headers["authorization"])
        self.server.urls.append(self.headers["host"] + self.path)
        if "flaky" in str(request) and len(self.server.urls) < 3:
            if len(self.server.urls) == 2:  # the first connection is dropped
                self.respond(500, {"error": {"message": "try again"}})
            return
        if "slowly" in str(request):
            self.server.may_respond.wait()
        if "reject" in str(request):
            self.respond(
                429 if "busy" in str(request) else 401, {"error": {"message": self.headers["authorization"][7:]}}
            )
            return
        choice = {"index": 0, "finish_reason": "stop", "message": {"content": f"answer {len(self.server.keys)}"}}
        usage = {} if "no usage" in str(request) else {"usage": {"prompt_tokens": 1, "completion_tokens": 100}}
        self.respond(200, {"model": "gpt-4o", "choices": [choice], **usage})

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(data := json.dumps(body).encode())))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class User:
    def __init__(self, folder, vendor):
        self.home, self.folder, self.vendor = folder / "home", folder / "project", vendor
        self.home.mkdir(), self.folder.mkdir()
        self.base = f"http://127.0.0.1:{vendor.server_port}/v1"
        self.shell = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
        }
        self.exported = {"OPENAI_BASE_URL": self.base, "OPENAI_API_KEY": KEY}

    def script(self, text):
        (self.folder / "script.py").write_text(ASK + text)

    def start(self, line, variables=None, **options):
        shell = self.shell | (self.exported if variables is None else variables)
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
        return subprocess.Popen(
            shlex.split(line), env=shell, cwd=self.folder, text=True, start_new_session=True, **options
        )

    def run(self, line, variables=None, stdin=""):
        process = self.start(line, variables)
        out, err = process.communicate(stdin, timeout=120)
        return subprocess.CompletedProcess(line, process.returncode, out, err)

    def stored(self):
        return b"".join(file.read_bytes() for file in self.home.rglob("*") if file.is_file())
