"""`meshnode exec` with programs that have no hooks. `python -I` stands for one in any language."""

import ssl

import pytest

from tests.e2e.proxied_user import KEY
from tests.e2e.proxied_user import user as user

POST = """
def post(url, body):
    request = urllib.request.Request(url, json.dumps(body).encode(), {"x-api-key": "sk-ant-made-up"})
    return urllib.request.urlopen(request).status
"""


def test_the_proxy_stops_a_fixed_url_at_the_budget_and_the_printed_line_keeps_every_option(user):
    user.script("assert 'OPENAI_BASE_URL' not in os.environ; print([ask(str(number)) for number in range(5)])")
    options = f"--budget-usd 0.0034 --price a=1,2 --price b=3 --proxy --tls-ca {user.exported['SSL_CERT_FILE']}"
    stopped = user.run(f"meshnode exec {options} -- python -I script.py")
    assert (stopped.returncode, len(user.vendor.keys)) == (1, 3)
    line = stopped.stderr.splitlines()[-1]
    assert line.endswith(f"{options.partition(' 0.0034')[2]} -- python -I script.py")
    done = user.run(line)
    assert (done.stdout, user.vendor.keys) == (f"{[f'answer {n}' for n in range(1, 6)]}\n", [f"Bearer {KEY}"] * 5)


@pytest.mark.slow
def test_under_the_proxy_python_and_its_children_are_counted_once(user):
    user.script("ask(str(sys.flags.isolated)); sys.flags.isolated or os.system('python -I script.py')")
    done = user.run("meshnode exec --proxy --budget-usd 1 -- python script.py")
    assert done.stderr.endswith(": 2 new responses; spent 0.002 USD of 1.00 USD\n")
    assert len(user.vendor.keys) == 2


@pytest.mark.slow
def test_the_proxy_verifies_the_vendors_certificate(user):
    user.script("ask('one')")
    variables = user.exported | {"SSL_CERT_FILE": ssl.get_default_verify_paths().openssl_cafile}
    done = user.run("meshnode exec --proxy -- python -I script.py", variables)
    assert (done.returncode, "CERTIFICATE_VERIFY_FAILED" in done.stderr, user.vendor.keys) == (1, True, [])


@pytest.mark.slow
def test_a_route_without_a_price_needs_direct_and_an_unopened_vendor_is_named(user):
    free = ["api.mistral.ai/v1/a", "api.anthropic.com/api/event_logging/batch"]
    user.script(POST + f"[post('https://' + url, {{}}) for url in {[*free, 'api.openai.com/v1/images/edits']}]")
    stopped = user.run("meshnode exec --proxy --budget-usd 1 -- python -I script.py")
    assert (stopped.returncode, user.vendor.urls) == (1, free)
    done = user.run("meshnode exec --proxy --budget-usd 1 --direct api.openai.com/v1/images -- python -I script.py")
    assert (done.returncode, user.vendor.urls[-1]) == (0, "api.openai.com/v1/images/edits")
    assert "--proxy does not open api.mistral.ai" in done.stderr


@pytest.mark.slow
def test_an_unseen_connection_is_reported_while_it_lasts(user):
    user.script("ask('slowly', 'https://api.openai.com/v1')")
    process = user.start("meshnode exec --budget-usd 1 --name a -- python -I script.py")
    assert "connected to your HTTPS proxy" in process.stderr.readline()
    assert process.stderr.readline() == "meshnode: use --proxy as in:\n"
    assert process.stderr.readline() == "meshnode exec --budget-usd 1 --name a --proxy -- python -I script.py\n"
    user.vendor.may_respond.set()
    assert "--proxy" not in process.communicate(timeout=60)[1]


@pytest.mark.slow
def test_a_run_without_requests_gets_advice_unless_it_was_all_python(user):
    user.script("")
    assert "warning" not in user.run("meshnode exec --budget-usd 1 -- sh -c 'python script.py; true'").stderr
    assert "--budget-usd 1 --proxy -- true\n" in user.run("meshnode exec --budget-usd 1 -- true").stderr


@pytest.mark.slow
def test_an_assumed_base_url_works_with_and_without_the_version(user):
    user.script(f"""{POST}
for path in ("/messages", "/v1/messages"):
    post(os.environ["ANTHROPIC_BASE_URL"] + path, {{"model": "claude-sonnet-4-5", "messages": []}})
ask("one"), ask("two", os.environ["OPENAI_BASE_URL"] + "/v1")
""")
    user.run("meshnode exec -- python -I script.py", user.exported | {"ANTHROPIC_API_KEY": "sk-ant-made-up"})
    assert user.vendor.urls == ["api.anthropic.com/v1/messages"] * 2 + ["api.openai.com/v1/chat/completions"] * 2


@pytest.mark.slow
def test_other_routes_and_methods_pass_through_quietly(user):
    user.script("""
import requests
for url in ["https://api.anthropic.com/v1/models", os.environ["OPENAI_BASE_URL"] + "/models"] * 5:
    assert requests.get(url).json()["data"] == []
    assert requests.head(url).headers["content-length"] == "7"
    assert requests.put(url, "text").json() == "text"
""")
    done = user.run("meshnode exec --proxy -- python -I script.py", user.exported | {"OPENAI_BASE_URL": user.base})
    assert (done.returncode, len(done.stderr.splitlines())) == (0, 1), done.stderr


@pytest.mark.slow
def test_a_scripts_own_ca_file_applies_under_the_proxy(user):
    user.script(f"""
import httpx, requests, subprocess
session = requests.Session()
session.verify = {user.exported["SSL_CERT_FILE"]!r}
session.get("https://api.mistral.ai/v1/models").raise_for_status()
session.get("https://api.openai.com/v1/models").raise_for_status()
child = "import requests; requests.get('https://api.openai.com/v1/models')"
subprocess.run([sys.executable, "-I", "-c", child], check=True)
os.environ.setdefault("SSL_CERT_FILE", session.verify)
httpx.get("https://api.mistral.ai/v1/models").raise_for_status()
urllib.request.urlopen("https://api.openai.com/v1/models")
""")
    user.exported["DENO_CERT"] = user.exported.pop("SSL_CERT_FILE")  # which only the gateway reads here
    done = user.run("meshnode exec --proxy -- python script.py")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_reuse_inherits_the_proxy_and_a_job_warns_that_it_has_none(user):
    user.script("ask('one', 'https://api.openai.com/v1')")
    user.run("meshnode exec --proxy -- python -I script.py")
    errors = user.run("meshnode exec --reuse last --name second -- python -I script.py").stderr
    assert ("using --proxy" in errors, "1 of 1 replayed" in errors, "warning" in errors) == (True, True, False)
    assert "a job has no proxy" in user.run("meshnode submit --here --reuse second script.py").stderr
    stopped = user.run("meshnode exec --reuse second --no-proxy -- sh -c 'echo $https_proxy; kill $PPID; sleep 60'")
    assert stopped.stdout.strip() == user.exported["https_proxy"]
    assert " --no-proxy -- " in stopped.stderr


@pytest.mark.slow
def test_a_header_that_repeats_the_gateways_url_is_ignored(user):
    user.script("""
opener = urllib.request.build_opener()
opener.addheaders = [("baml-original-url", os.environ["OPENAI_BASE_URL"])]
urllib.request.install_opener(opener)
ask("one")
""")
    user.run("meshnode exec -- python -I script.py")
    assert "1 of 1 replayed" in user.run("meshnode exec --reuse last -- python -I script.py").stderr
