"""`meshnode exec` runs a command as its user would, and adds a budget, recording and replay."""

import http.server
import os
import pty
import re
import select
import signal
import threading
import time
from contextlib import ExitStack

import pytest

from tests.e2e.exec_user import KEY, User, Vendor
from tests.support.ports import free_base
from tests.support.waiting import has_ended, wait_until


@pytest.fixture
def user(tmp_path):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Vendor) as vendor:
        vendor.keys, vendor.urls, vendor.may_respond = [], [], threading.Event()
        threading.Thread(target=vendor.serve_forever, daemon=True).start()
        yield User(tmp_path, vendor)
        vendor.shutdown()


def test_a_command_keeps_its_surroundings_and_nothing_of_them_is_stored(user):
    user.script("""
print(os.getcwd(), os.environ["OPENAI_BASE_URL"], os.environ["SETTING"], input(), ask("one"), sys.argv[1:])
sys.exit(7)
""")
    variables = user.exported | {"SETTING": "a-value-of-mine"}
    done = user.run("meshnode exec --budget-usd 1 -- python script.py --token an-argument", variables, stdin="typed\n")
    assert done.stdout == f"{user.folder} {user.base} a-value-of-mine typed answer 1 ['--token', 'an-argument']\n"
    assert (done.returncode, user.vendor.keys) == (7, [f"Bearer {KEY}"])
    assert done.stderr.endswith(": 1 new response; spent 0.001 USD of 1.00 USD\n")
    assert os.listdir(user.folder) == ["script.py"]
    assert b"answer 1" in (stored := user.stored())
    assert not [one for one in (KEY, "a-value-of-mine", "an-argument", "urllib.error") if one.encode() in stored]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["exec {} -- python script.py", "submit --here {} script.py"])
def test_hold_fails_in_a_mesh_that_only_the_command_has_unless_it_was_asked_for(user, command):
    user.script("import meshnode\nwith meshnode.connect() as mesh, mesh.hold('nightly'): pass")
    for flag, errors in (("", 1), ("--no-mesh", 0)):
        done = user.run(f"meshnode {command.format(flag)}")
        assert done.returncode == errors, done.stderr
        assert ("has joined no mesh" in done.stdout + done.stderr) == bool(errors)


def test_piped_output_survives_the_stop_at_the_budget(user):
    user.script("for number in range(5): print(ask(str(number)))")
    stopped = user.run("meshnode exec --budget-usd 0.0034 -- python script.py")
    assert (stopped.returncode, stopped.stdout) == (1, "answer 1\nanswer 2\nanswer 3\n")


@pytest.mark.slow
def test_a_command_stops_at_its_budget_and_the_printed_one_continues_it(user):
    user.script("print([ask(str(number)) for number in range(5)])")
    stopped = user.run("meshnode exec --budget-usd 0.0034 -- python script.py")
    assert (stopped.returncode, stopped.stdout, len(user.vendor.keys)) == (1, "", 3)
    done = user.run(stopped.stderr.splitlines()[-1])
    assert (done.returncode, done.stdout) == (0, f"{[f'answer {number}' for number in range(1, 6)]}\n")
    user.run("meshnode exec -- true")
    again = user.run("meshnode exec --budget-usd 0.000001 --reuse last -- python script.py")
    assert (again.stdout, len(user.vendor.keys)) == (done.stdout, 5)
    too_small = user.run("meshnode exec --budget-usd 0.00001 -- python script.py")
    user.run(too_small.stderr.splitlines()[-1])
    assert (too_small.returncode, len(user.vendor.keys) > 5) == (1, True)


@pytest.mark.slow
def test_a_key_from_the_commands_own_settings_is_used_and_errors_arrive_unchanged(user):
    user.script(f"""
os.environ.setdefault("OPENAI_BASE_URL", {user.base!r})  # as `load_dotenv()` does
os.environ.setdefault("OPENAI_API_KEY", {KEY!r})
print(ask("my key is " + os.environ["OPENAI_API_KEY"]))
for text in ("reject", "reject as busy"):
    try:
        ask(text)
    except urllib.error.HTTPError as error:
        print(error.code)
""")
    for variables, number in (({}, 1), ({"OPENAI_API_KEY": KEY}, 4)):
        done = user.run("meshnode exec --budget-usd 1 -- python script.py", variables)
        assert (done.returncode, done.stdout) == (0, f"answer {number}\n401\n429\n")
        assert "2 of 3 model requests failed" in done.stderr
    assert set(user.vendor.keys) == {f"Bearer {KEY}"}
    assert KEY.encode() not in user.stored()


@pytest.mark.slow
def test_a_program_without_hooks_is_served_through_its_variable_or_named(user):
    user.script(f"""
import socket, time
models = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/models?limit=1", headers={{"authorization": "mine"}})
print(json.load(urllib.request.urlopen(models))["path"], ask("one"))
with socket.create_connection(("127.0.0.1", {user.vendor.server_port})):
    time.sleep(6 * (len(sys.argv) > 1))
""")
    first = user.run("meshnode exec --budget-usd 1 -- python -I script.py waits")
    assert (first.stdout, user.vendor.keys) == ("/v1/models?limit=1 answer 2\n", ["mine", f"Bearer {KEY}"])
    assert f"to 127.0.0.1:{user.vendor.server_port}" in first.stderr
    child = "import subprocess; subprocess.run(['python', '-I', 'script.py'])"
    assert user.run(f'meshnode exec --reuse last -- python -c "{child}"').stdout == first.stdout


@pytest.mark.slow
def test_a_vendors_url_is_assumed_only_for_its_own_exported_key(user):
    line = """meshnode exec -- sh -c 'echo "${OPENAI_BASE_URL:-unset}"'"""
    assert user.run(line, {"OPENAI_API_KEY": KEY}).stdout == "unset\n"
    user.script(f"ask('one', key={KEY!r})")
    done = user.run("meshnode exec -- python -I script.py", {"OPENAI_API_KEY": "sk-proj-made-up"})
    assert "not sent, because its key does not look like one for https://api.openai.com/v1" in done.stderr
    assert "model key" not in done.stderr


@pytest.mark.slow
def test_the_models_of_a_mesh_need_no_key_and_other_servers_get_the_commands_own(user):
    node = user.start(
        "meshnode up --foreground --port 0 --provider openai", user.exported | {"OPENAI_API_KEY": "of-the-mesh"}
    )
    try:
        while "openai/*" not in user.run("meshnode models", {}).stdout:
            assert node.poll() is None, node.communicate()
        user.script(first := f"print(ask('one'), ask('two', key={KEY!r}), ask('three', {user.base!r}, {KEY!r}))")
        done = user.run("meshnode exec --budget-usd 1 --name first -- python script.py", {})
        assert done.returncode == 0, done.stderr
        assert user.vendor.keys[-3:] == ["Bearer of-the-mesh"] * 2 + [f"Bearer {KEY}"]
        user.script(f"""
ask("four", {user.base!r}, os.getenv("OPENAI_API_KEY") or {KEY!r})
ask("five", os.environ["OPENAI_BASE_URL"])
""")
        user.run("meshnode exec -- python script.py", {})
        assert user.vendor.keys[-2:] == [f"Bearer {KEY}", "Bearer of-the-mesh"]
        assert "no model request was seen" in user.run("meshnode exec --budget-usd 1 --reuse first -- true", {}).stderr
        sdk = "import openai; openai.OpenAI().chat.completions.create(model='gpt-4o', messages=[])"
        assert "1 new response" in user.run(f'meshnode exec -- python -c "{sdk}"', {}).stderr
        own_key = sdk.replace("OpenAI()", f"OpenAI(api_key={KEY!r})")
        assert "1 new response" in user.run(f'meshnode exec -- python -c "{own_key}"', {}).stderr
        unhooked = """meshnode exec -- sh -c 'echo "${OPENAI_API_KEY:-no key} ${OPENAI_BASE_URL:-no URL}"'"""
        assert user.run(unhooked, {}).stdout == "no key no URL\n"  # either would hide one in its own settings
        user.script("ask('six')")
        for variables in (
            {"OPENAI_API_KEY": "any text", "OPENAI_BASE_URL": "https://api.openai.com/v1"},
            {"OPENAI_API_KEY": "sk-proj-made-up"},
        ):
            assert "1 new response" in user.run("meshnode exec -- python -I script.py", variables).stderr
        user.script("ask('seven', key='sk-proj-of-its-settings')")
        assert "1 new response" in user.run("meshnode exec -- python -I script.py", variables).stderr
        user.script(first)
        alone = user.run("meshnode exec --no-mesh --reuse first -- python script.py", {"OPENAI_API_KEY": KEY})
        assert (alone.stdout, "3 of 3 replayed" in alone.stderr) == (done.stdout, True)
    finally:
        node.terminate()
        node.communicate()


@pytest.mark.slow
def test_requests_wait_for_a_restart_of_the_meshs_node_and_keep_their_keys(user):
    user.script(f"""
from concurrent.futures import ThreadPoolExecutor
print("started", flush=True)
input()
with ThreadPoolExecutor() as pool:
    own = pool.submit(ask, "to its own server", {user.base!r}, {KEY!r})
    input()
    print(ask("to the mesh"), own.result())
""")
    with ExitStack() as cleanup:
        cleanup.callback(user.run, "meshnode down", {})
        line = f"meshnode up --port {free_base()} --provider openai"
        assert user.run(line, user.exported | {"OPENAI_API_KEY": "of-the-mesh"}).returncode == 0
        line = "meshnode exec --budget-usd 1 -- python script.py"
        process = cleanup.enter_context(user.start(line, {"OPENAI_API_KEY": "any text"}))
        cleanup.callback(process.kill)
        assert process.stdout.readline() == "started\n"
        assert user.run("meshnode down", {}).returncode == 0
        print(file=process.stdin, flush=True)
        assert any(line.startswith("meshnode: waiting") for line in process.stderr)
        print(file=process.stdin, flush=True)
        assert user.run("meshnode up", {}).returncode == 0
        assert "2 new responses" in process.communicate(timeout=120)[1]
        assert (process.returncode, user.vendor.keys.count(f"Bearer {KEY}")) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_command_and_then_meshnode(user, number):
    process = user.start("meshnode exec -- sh -c 'echo $$; exec sleep 100'")
    pid = int(process.stdout.readline())
    process.send_signal(number)
    assert "Traceback" not in process.communicate(timeout=60)[1]
    assert process.returncode == -number
    if number == signal.SIGKILL:  # meshnode could not wait for it
        wait_until(lambda: has_ended(pid), "the end of the command", within_s=30)
    assert has_ended(pid)
    if number != signal.SIGKILL:
        assert "stopped" in user.run("meshnode runs list").stdout


@pytest.mark.slow
def test_an_interactive_command_has_the_terminal_and_handles_ctrl_c_once(user):
    user.script("""
import time
try:
    input(f"terminal: {sys.stdout.isatty()}? ")
except KeyboardInterrupt:
    time.sleep(0.5)
    print("got", input("again? "), ask("one"))
""")
    ours, theirs = pty.openpty()
    line = "setsid --ctty --wait meshnode exec -- python script.py"
    process, seen = user.start(line, stdin=theirs, stdout=theirs, stderr=theirs), b""
    for prompt, typed in ((b"terminal: True? ", b"\x03"), (b"again? ", b"yes\n"), (b"got yes answer 1", b"")):
        while prompt not in seen:
            assert select.select([ours], [], [], 60)[0], seen
            seen += os.read(ours, 1000)
        time.sleep(0.5)
        os.write(ours, typed)
    assert process.wait(60) == 0
    os.close(ours), os.close(theirs)


@pytest.mark.slow
@pytest.mark.parametrize(("term", "expected"), [("xterm", b"\x1b[0m\x1b[?25h\r\n"), ("dumb", b"\r\n")])
def test_a_stop_at_the_budget_shows_the_cursor_and_ends_the_line(user, term, expected):
    user.script(r"print('\x1b[?25lSearching...', end='', flush=True); ask('one'); ask('two'); ask('three')")
    ours, theirs = pty.openpty()
    line = "setsid --ctty --wait meshnode exec --budget-usd 0.002 -- python script.py"
    process = user.start(line, user.exported | {"TERM": term}, stdin=theirs, stdout=theirs, stderr=theirs)
    seen = b""
    while b"--reuse" not in seen:
        assert select.select([ours], [], [], 60)[0], seen
        seen += os.read(ours, 1000)
    assert process.wait(60) == 1
    os.close(ours), os.close(theirs)
    assert b"Searching..." + expected + b"meshnode: run" in seen


@pytest.mark.slow
def test_a_delay_by_the_budget_is_announced_while_it_lasts(user):
    user.script("import concurrent.futures as f; print(len(list(f.ThreadPoolExecutor(3).map(ask, ['slowly'] * 3))))")
    process = user.start("meshnode exec --budget-usd 0.0035 -- python script.py")
    notice = process.stderr.readline()
    user.vendor.may_respond.set()
    assert notice.startswith("meshnode: waiting for the budget of run")
    assert notice.endswith("USD would not delay them, and far less is often enough\n")
    assert process.communicate(timeout=60)[0] == "3\n"


@pytest.mark.slow
def test_requests_that_wait_when_the_budget_runs_out_are_not_reported_as_failed(user):
    user.script("import concurrent.futures as f; list(f.ThreadPoolExecutor(8).map(ask, ['slowly'] * 8))")
    process = user.start("meshnode exec --budget-usd 0.0035 -- python script.py")
    assert process.stderr.readline().startswith("meshnode: waiting for the budget of run")
    user.vendor.may_respond.set()
    errors = process.communicate(timeout=60)[1]
    assert "is used up" in errors
    assert "requests failed" not in errors


@pytest.mark.slow
@pytest.mark.parametrize("command", ["exec --budget-usd 0.0035 -- python", "submit --here --budget-usd 0.0035"])
def test_unconfirmed_spend_is_explained_when_it_stops_a_run(user, command):
    user.script("[ask(f'no usage {number}') for number in range(9)]")
    done = user.run(f"meshnode {command} script.py")
    assert done.returncode == 1
    assert "is unconfirmed: it is an estimate for calls whose usage never arrived" in done.stderr
    assert "besides the reported cost, " in done.stderr


@pytest.mark.slow
def test_the_lease_of_a_killed_command_is_named_with_its_remedy(user):
    user.script("ask('slowly')")
    with ExitStack() as cleanup:
        cleanup.callback(user.run, "meshnode down", {})
        cleanup.callback(user.vendor.may_respond.set)
        assert user.run(f"meshnode up --port {free_base()} --workers 0", {}).returncode == 0
        assert user.run("meshnode models limit gpt-4o --budget 0.002/day", {}).returncode == 0
        with user.start("meshnode exec -- python script.py") as process:
            wait_until(lambda: user.vendor.urls, "the request")
            assert "lost" not in user.run("meshnode models limit", {}).stdout
            os.killpg(process.pid, signal.SIGKILL)
        wait_until(lambda: "in lost leases" in user.run("meshnode models limit", {}).stdout, "the lost lease")
        warning = user.run("meshnode models limit", {}).stderr
        user.script("ask('no usage'), ask('no usage either')")
        rejected = user.run("meshnode exec -- python script.py")
        lease = re.search(r"[\d.]+ USD is leased to \S+, which stopped responding", warning)[0]
        assert (rejected.returncode, lease in rejected.stderr) == (1, True)
        assert user.run(warning.split("`")[-2], {}).returncode == 0
        assert "raise" not in user.run("meshnode models limit", {}).stderr
        assert user.run("meshnode exec -- python script.py").returncode == 0


@pytest.mark.slow
def test_a_command_that_ignores_sigterm_does_not_hang_unexplained(user):
    user.script(
        "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(os.getpid(), flush=True); ask('one')"
    )
    process = user.start("meshnode exec --budget-usd 0.000001 -- python script.py")
    assert process.stderr.readline().startswith("meshnode: stopping the command, within 30 s: the budget of run")
    os.kill(int(process.stdout.readline()), signal.SIGKILL)
    process.communicate(timeout=60)
    assert process.returncode == 1


@pytest.mark.slow
def test_a_mesh_that_does_not_respond_keeps_the_command_from_starting(user):
    done = user.run("meshnode exec --seed 127.0.0.1:9 -- echo started", {"MESHNODE_JOIN_TIMEOUT_S": "1"})
    assert (done.returncode, done.stdout, done.stderr.endswith("add --no-mesh\n")) == (1, "", True)


@pytest.mark.slow
def test_a_command_that_cannot_start_fails_as_in_a_shell(user):
    user.script("")
    done = user.run("meshnode exec -- ./script.py")
    assert (done.returncode, "as in `python SCRIPT`" in done.stderr) == (126, True)
    assert user.run("meshnode exec -- no-such-program").returncode == 127


def start_with_short_finish(user, arguments):
    """Start meshnode with no time at all for a job's requests in flight."""
    code = "from meshnode.jobs.replay import attempt_gateway as g; g.FINISH_S = 0;"
    return user.start(f"python -c '{code} import meshnode.__main__ as m; m.main()' {arguments}")


@pytest.mark.slow
@pytest.mark.parametrize("gives_up", [False, True])
def test_responses_in_flight_are_recorded_until_a_second_ctrl_c(user, gives_up):
    user.script("ask('one'), ask('slowly')")
    process = start_with_short_finish(user, "exec -- python script.py")
    wait_until(lambda: len(user.vendor.keys) == 2, "the slow request", within_s=60)
    process.send_signal(signal.SIGINT)
    assert any("Ctrl-C gives them up" in line for line in process.stderr)
    process.send_signal(signal.SIGINT) if gives_up else user.vendor.may_respond.set()
    lines = process.stderr.read().splitlines()
    user.vendor.may_respond.set()
    process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert ("1 of 1 replayed" if gives_up else "2 of 2 replayed") in user.run(lines[-1]).stderr


@pytest.mark.slow
def test_ctrl_c_withdraws_the_requests_that_wait_for_the_budget(user):
    user.script("""
import concurrent.futures as f
pool = f.ThreadPoolExecutor(8)
futures = [pool.submit(ask, "slowly") for _ in range(8)]
try:
    f.wait(futures)
finally:
    f.wait(futures, return_when=f.FIRST_EXCEPTION)
    print("rejected", flush=True)
""")
    process = user.start("meshnode exec --budget-usd 0.0035 -- python script.py")
    assert process.stderr.readline().startswith("meshnode: waiting for the budget of run")
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "rejected\n"
    user.vendor.may_respond.set()
    errors = process.communicate(timeout=60)[1]
    assert ("is used up" in errors, "failed" in errors, "--reuse" in errors) == (False, False, True)


@pytest.mark.slow
def test_requests_that_a_signal_abandons_are_not_reported_as_failed(user):
    user.script("import concurrent.futures as f; list(f.ThreadPoolExecutor(8).map(ask, ['slowly'] * 8))")
    process = user.start("meshnode exec --budget-usd 0.0035 -- python script.py")
    assert process.stderr.readline().startswith("meshnode: waiting for the budget of run")
    process.terminate()
    assert "on their way" in process.stderr.readline()
    user.vendor.may_respond.set()
    errors = process.communicate(timeout=60)[1]
    assert ("failed" in errors, "--reuse" in errors, process.returncode) == (False, True, -signal.SIGTERM)


@pytest.mark.slow
def test_an_sdk_retries_as_it_does_alone(user):
    request = "chat.completions.create(model='gpt-4o', messages=[{'role': 'user', 'content': 'flaky'}])"
    user.script(f"import openai; print(openai.OpenAI().{request}.choices[0].message.content)")
    done = user.run("meshnode exec -- python script.py")
    assert (done.returncode, done.stdout) == (0, "answer 3\n"), done.stderr


@pytest.mark.slow
def test_last_is_one_run_for_exec_and_submit_and_a_base_url_matches_the_meshs_model(user):
    def reuse(command, variables):
        """Return the output of a command that reuses the newest run, and the number of requests that it paid for."""
        newest = re.search(r"'last' is run (\S+)", user.run("meshnode runs show").stderr)[1]
        before = len(user.vendor.urls)
        done = user.run(f"meshnode {command.replace('RUN', '--reuse last')} script.py", variables)
        assert (done.returncode, f"reusing run {newest} (" in done.stderr) == (0, True), done.stderr
        return done.stderr, len(user.vendor.urls) - before

    user.script("ask('of an older job')")
    with ExitStack() as cleanup:
        cleanup.callback(user.run, "meshnode down", {})
        assert user.run(f"meshnode up --port {free_base()} --accept-apps --provider openai").returncode == 0
        assert user.run("meshnode submit --out ../out script.py").returncode == 0
        errors, count = reuse("exec RUN -- python", user.exported)
        assert ("paid for again" in errors, count) == (False, 0)
        user.script("ask('one'), ask('two')")
        user.run("meshnode exec -- python script.py")
        for command in ("submit RUN --out ../out", "submit RUN --here --out ../out"):
            errors, count = reuse(command, user.exported)
            assert ("paid for again" in errors, count) == (False, 0)
        user.run("meshnode exec -- python script.py")
        assert user.run("meshnode submit --out ../out -- true").returncode == 0
        before = len(user.vendor.urls)
        assert user.run("meshnode submit --reuse last --out ../out script.py").returncode == 0
        assert len(user.vendor.urls) == before, "a job without responses hid the run of exec"
        other = user.exported | {"OPENAI_BASE_URL": f"{user.base}/other"}
        errors, count = reuse("exec RUN -- python", other)
        assert (f"but will now come from {user.base}/other" in errors, count) == (True, 2)
        user.run("meshnode exec -- python script.py", other)
        errors, count = reuse("submit RUN --out ../out", {})
        assert (errors.index(f"came from {user.base}/other") < errors.index("submitted job"), count) == (True, 2)


@pytest.mark.slow
def test_submit_warns_of_standard_input_and_leaves_it_unread(user):
    user.script("")
    submit = "meshnode submit --here --out ../out script.py"
    for line in (f"echo text | ({submit}; cat)", f"echo text > ../text; ({submit}; cat) < ../text"):
        done = user.run(f"sh -c '{line}'")
        assert ("`meshnode exec`" in done.stderr, done.stdout.endswith("text\n")) == (True, True)
    assert "standard input" not in user.run(submit).stderr
