"""The scripts and apps that jobs run, and the values that go with them."""

SECRET = "tvly-4f9a8b7c6d5e4f3a"
#: Reports its process id, and ends when the gate exists.
GATED = """
import os, pathlib, random, time
pathlib.Path("draw.txt").write_text(str(random.random()))
print("started", os.getpid(), random.random())
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.02)
"""
ASK = """
import json, os, sys, time, urllib.request

def ask(text, model="small", **more):
    body = {"model": model, "max_tokens": 2, "messages": [{"role": "user", "content": text}], **more}
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    try:
        urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
    except OSError:
        pass
"""
PRICED = {"price_input": 1e3, "price_output": 1e3}
ASK_FOR_TEXT = """
import json, os, urllib.request

def ask(text):
    body = json.dumps({"model": "small", "messages": [{"role": "user", "content": text}]}).encode()
    response = urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body)
    return json.load(response)["choices"][0]["message"]["content"]
"""
USD = 0.011  # of each response
APP = """
import meshnode
app = meshnode.App()

@app.program("p")
def build():
    def run(inputs, session, state=None):
        session.models.chat("small", f"{inputs['question']} {state}", max_tokens=2)
        return {"answer": "yes"}
    return run
"""
