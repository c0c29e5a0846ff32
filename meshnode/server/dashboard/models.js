// The mesh's models: how each does where it is offered, and a field to try one.
"use strict";

const endpointsOf = (id) => state.models.filter((one) => one.node_id === id);
const STATES = { ok: "alive", busy: "suspect", failing: "dead" }; // of an endpoint, in the colours of members

// "small, gpt +2": what stands at a node in the picture.
function offersOf(id) {
  const names = endpointsOf(id).map((one) => one.model);
  const few = names.slice(0, 2).join(", ");
  return `${few.length > 18 ? `${few.slice(0, 17)}…` : few}${names.length > 2 ? ` +${names.length - 2}` : ""}`;
}

// Calls under way from node to node, as links of the picture: answers flow from `a`, which has the model, to `b`.
function calls(working) {
  const found = [];
  if (!shown.has("models")) return found;
  for (const [id, glance] of state.nodes) {
    for (const [peer, messages] of Object.entries(glance.asked_by ?? {})) {
      if (peer !== id && working.has(id) && working.has(peer)) found.push({ key: `${id} ${peer} models`, channel: "models", a: id, b: peer, messages, rtt: 0 });
    }
  }
  return found;
}

function drawModels() {
  const names = [...new Set(state.models.map((one) => one.model))], some = names.length > 0;
  const rows = [...state.models].sort((a, b) => natural(a.model, b.model) || natural(nameOf(a.node_id), nameOf(b.node_id)));
  say($("models-count"), some ? String(names.length) : "");
  $("models-none").hidden = some;
  $("models").hidden = !some;
  sync($("model-rows"), rows, (one) => `${one.model} ${one.node_id}`,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n", "n", "n", "n optional", "n"].map((name) => make("td", { class: name }))),
    (row, one) => {
      const [model, node, is, under, first, pace, answered, errors] = row.children;
      say(model, one.model);
      set(model, "title", one.model);
      sayWhole(node, nameOf(one.node_id));
      set(is, "data-state", STATES[one.state]);
      say(is.lastChild, one.state);
      say(under, `${one.in_flight}/${one.places}`);
      say(first, seconds(one.first_token_ms / 1000));
      say(pace, one.tokens_s ? count(one.tokens_s) : "–");
      say(answered, count(one.answered));
      say(errors, count(one.failed));
      set(errors, "class", one.failed ? "n failures" : "n");
    });
  const chosen = $("ask-model").value;
  sync($("ask-model"), names, (name) => name, (name) => make("option", { value: name }, name), () => {});
  if (names.includes(chosen)) $("ask-model").value = chosen;
}

// --- to try one -------------------------------------------------------------------------------------------------

let asking = null; // what stops the answer that comes now

async function ask() {
  const model = $("ask-model").value, began = performance.now(), answer = $("ask-answer");
  asking = new AbortController();
  let first = 0, usage = null, told = "";
  showAsking(true);
  answer.replaceChildren();
  say($("ask-error"), "");
  say($("ask-about"), "waits for the first token");
  try {
    const reply = await fetch("/v1/chat/completions", {
      method: "POST", signal: asking.signal,
      headers: { authorization: `Bearer ${$("ask-key").value.trim()}`, "content-type": "application/json" },
      body: JSON.stringify({ model, messages: [{ role: "user", content: $("ask-question").value }], stream: true, stream_options: { include_usage: true } }),
    });
    if (!reply.ok) throw new Error(reply.status === 401 ? "That is not this node's model key." : messageOf(await reply.json()));
    for await (const event of eventsOf(reply.body)) {
      if (event.error) throw new Error(messageOf(event));
      usage = event.usage ?? usage;
      const delta = event.choices?.[0]?.delta ?? {};
      if (delta.content) {
        if (!first) say($("ask-about"), "answers");
        first ||= performance.now();
        const atEnd = answer.scrollHeight - answer.scrollTop - answer.clientHeight < 24;
        answer.append(delta.content);
        if (atEnd) answer.scrollTop = answer.scrollHeight;
      } else if (!first && (delta.reasoning_content || delta.reasoning)) say($("ask-about"), "it thinks");
    }
    const took = (performance.now() - (first || began)) / 1000, tokens = usage?.completion_tokens;
    told = [own(decodeURIComponent(reply.headers.get("x-meshnode-endpoint") ?? "")), first && `first token ${seconds((first - began) / 1000)}`, tokens && `${tokens} tokens`, tokens > 1 && took > 0 && `${count((tokens - 1) / took)}/s`].filter(Boolean).join(" · ");
  } catch (error) {
    if (error.name === "AbortError") told = "stopped";
    else say($("ask-error"), error instanceof TypeError ? "The node does not answer." : error.message);
  }
  asking = null;
  say($("ask-about"), told);
  showAsking(false);
}

const messageOf = (said) => said.error?.message ?? "It answered with an error.";

// Server-sent events whose data is JSON, as they arrive; lines may come in pieces.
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

function showAsking(is) {
  set($("ask-answer"), "aria-busy", String(is));
  $("ask-send").hidden = is;
  $("ask-stop").hidden = !is;
  if (document.activeElement === document.body) $(is ? "ask-stop" : "ask-send").focus(); // the button that had it is gone
}

function offerAsking() {
  $("ask-form").addEventListener("submit", (event) => {
    event.preventDefault();
    if (!asking) void ask();
  });
  $("ask-stop").addEventListener("click", () => asking?.abort());
  $("ask-question").addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    $("ask-form").requestSubmit();
  });
}
