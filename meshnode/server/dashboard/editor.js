// The editor of a variable: a field that fits its type, and a write that overwrites nothing unseen.
"use strict";

function fieldFor(one) {
  const choices = one.choices.length ? one.choices : one.type === "bool" ? ["true", "false"] : null;
  if (choices) return make("select", { id: "editor-value" }, ...choices.map((each) => make("option", { value: each }, each)));
  if (one.type !== "str") return make("input", { id: "editor-value", required: "" });
  // A field of one line would drop the line breaks.
  const field = make("textarea", { id: "editor-value", rows: 3, spellcheck: "false" });
  field.addEventListener("input", () => grow(field));
  return field;
}

// As high as its text; the style sheet says how high at most.
function grow(field) {
  field.style.height = "auto";
  field.style.height = `${field.scrollHeight + field.offsetHeight - field.clientHeight}px`;
}

function openEditor(name) {
  const one = state.variables.find((each) => each.name === name);
  if (!one) return;
  const field = fieldFor(one), before = plain(one.value);
  field.value = before;
  // A field has line ends of its own: an unchanged text is told by them, and a changed one gets its old ones back.
  const shown = field.value, ends = /\r\n/.test(before) && !/(?<!\r)\n/.test(before) ? "\r\n" : "\n";
  $("editor-field").replaceChildren(field);
  say($("editor-title"), name);
  say($("editor-about"), [own(one.description), brief(allowedOf(one))].filter(Boolean).join(" · "));
  say($("editor-error"), "");
  $("editor-token").value = token;
  $("editor-form").onsubmit = (event) => {
    event.preventDefault();
    if (field.value === shown) $("editor").close();
    else void write(name, field.value.replaceAll("\n", ends), before);
  };
  set($("editor"), "class", one.type === "str" ? "roomy" : null);
  $("editor").showModal();
  if (field.matches("textarea")) {
    grow(field);
    field.setSelectionRange(0, 0);
    field.scrollTop = 0;
  }
}

// Compare and set: what somebody else changed meanwhile is not overwritten unseen.
async function write(name, value, expected) {
  token = $("editor-token").value.trim();
  try {
    const answer = await fetch(`/variables/${encodeURIComponent(name)}`, { method: "POST", headers: { authorization: `Bearer ${token}`, "content-type": "application/json" }, body: JSON.stringify({ op: "cas", expected, value }) });
    const said = await answer.json();
    if (!answer.ok) {
      if (answer.status === 401) token = "";
      say($("editor-error"), answer.status === 401 ? "That is not this node's token." : said.error.message);
    } else if (!said.swapped) say($("editor-error"), "The value was changed meanwhile. Close this, look at it, and try again.");
    else $("editor").close();
  } catch {
    say($("editor-error"), "The node does not answer.");
  }
}
