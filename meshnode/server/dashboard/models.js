// Models panel: endpoint statistics and a form for test requests.
"use strict";

const STATES = { ok: "alive", busy: "suspect", failing: "dead" }; // endpoint state -> member state color

function drawModels() {
  const names = [...new Set(state.models.map((one) => one.model))], some = names.length > 0;
  const rows = [...state.models].sort((a, b) => natural(a.model, b.model) || natural(nameOf(a.node_id), nameOf(b.node_id)));
  setText($("models-count"), some ? String(names.length) : "");
  $("models").hidden = $("ask").hidden = !some;
  sync($("model-rows"), rows, (one) => `${one.model} ${one.node_id}`,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n", "n", "n", "n optional", "n"].map((name) => make("td", { class: name }))),
    (row, one) => {
      const [model, node, is, under, first, pace, answered, errors] = row.children;
      setText(model, one.model);
      set(model, "title", one.model);
      setTextAndTitle(node, nameOf(one.node_id));
      set(is, "data-state", STATES[one.state]);
      setText(is.lastChild, one.state);
      setText(under, `${one.in_flight}/${one.places}`);
      setText(first, seconds(one.first_token_ms / 1000));
      setText(pace, one.tokens_s ? count(one.tokens_s) : "–");
      setText(answered, count(one.answered));
      setText(errors, count(one.failed));
      set(errors, "class", one.failed ? "n failures" : "n");
    });
  const chosen = $("ask-model").value;
  sync($("ask-model"), names, (name) => name, (name) => make("option", { value: name }, name), () => {});
  if (names.includes(chosen)) $("ask-model").value = chosen;
}

// --- test request ---------------------------------------------------------------------------------------------------

let activeRequest = null; // AbortController of the request in flight

async function request() {
  const model = $("ask-model").value, began = performance.now(), answer = $("ask-answer");
  activeRequest = new AbortController();
  let first = 0, usage = null, displayed = "";
  showRequestState(true);
  answer.replaceChildren();
  setText($("ask-error"), "");
  setText($("ask-about"), "waiting for the first token");
  try {
    const reply = await fetch("/v1/chat/completions", {
      method: "POST", signal: activeRequest.signal,
      headers: { authorization: `Bearer ${$("ask-key").value.trim()}`, "content-type": "application/json" },
      body: JSON.stringify({ model, messages: [{ role: "user", content: $("ask-question").value }], stream: true, stream_options: { include_usage: true } }),
    });
    if (!reply.ok) throw new Error(reply.status === 401 ? "Invalid model key for this node." : messageOf(await reply.json()));
    for await (const event of eventsOf(reply.body)) {
      if (event.error) throw new Error(messageOf(event));
      usage = event.usage ?? usage;
      const delta = event.choices?.[0]?.delta ?? {};
      if (delta.content) {
        if (!first) setText($("ask-about"), "streaming");
        first ||= performance.now();
        const atEnd = answer.scrollHeight - answer.scrollTop - answer.clientHeight < 24;
        answer.append(delta.content);
        if (atEnd) answer.scrollTop = answer.scrollHeight;
      } else if (!first && (delta.reasoning_content || delta.reasoning)) setText($("ask-about"), "reasoning");
    }
    const took = (performance.now() - (first || began)) / 1000, tokens = usage?.completion_tokens;
    displayed = [isolate(decodeURIComponent(reply.headers.get("x-meshnode-endpoint") ?? "")), first && `first token ${seconds((first - began) / 1000)}`, tokens && `${tokens} tokens`, tokens > 1 && took > 0 && `${count((tokens - 1) / took)}/s`].filter(Boolean).join(" · ");
  } catch (error) {
    if (error.name === "AbortError") displayed = "stopped";
    else setText($("ask-error"), error instanceof TypeError ? "The node is not responding." : error.message);
  }
  activeRequest = null;
  setText($("ask-about"), displayed);
  showRequestState(false);
}

const messageOf = (reported) => reported.error?.message ?? "The model returned an error.";

// Yield the JSON data of each server-sent event. A line may span several chunks.
async function* eventsOf(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    const lines = (rest + (value ?? "")).split("\n");
    rest = done ? "" : lines.pop();
    for (const line of lines) {
      const data = line.startsWith("data:") ? line.slice(5).trim() : "";
      if (data && data !== "[DONE]") yield JSON.parse(data);
    }
    if (done) return;
  }
}

function showRequestState(is) {
  set($("ask-answer"), "aria-busy", String(is));
  $("ask-send").hidden = is;
  $("ask-stop").hidden = !is;
  if (document.activeElement === document.body) $(is ? "ask-stop" : "ask-send").focus(); // the focused button was just hidden
}

function initRequestForm() {
  $("ask-form").addEventListener("submit", (event) => {
    event.preventDefault();
    if (!activeRequest) void request();
  });
  $("ask-stop").addEventListener("click", () => activeRequest?.abort());
  $("ask-question").addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    $("ask-form").requestSubmit();
  });
}
