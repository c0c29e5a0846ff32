// Variable editor: an input for the variable's type, saved with compare-and-set.
"use strict";

function fieldFor(one) {
  const choices = one.choices.length ? one.choices : one.type === "bool" ? ["true", "false"] : null;
  if (choices) return make("select", { id: "editor-value" }, ...choices.map((each) => make("option", { value: each }, each)));
  if (!["str", "dict", "list"].includes(one.type)) return make("input", { id: "editor-value", required: "" });
  // A single-line input would drop line breaks.
  const field = make("textarea", { id: "editor-value", rows: 3, spellcheck: "false" });
  field.addEventListener("input", () => grow(field));
  return field;
}

// Resize the field to fit its text, up to the style sheet's max-height.
function grow(field) {
  field.style.height = "auto";
  field.style.height = `${field.scrollHeight + field.offsetHeight - field.clientHeight}px`;
}

function openEditor(name) {
  const one = state.variables.find((each) => each.name === name);
  if (!one) return;
  const field = fieldFor(one), before = one.text ?? plain(one.value);
  // Indent JSON only if the browser's copy of it is exact.
  field.value = typeof one.value === "object" && plain(one.value) === before ? JSON.stringify(one.value, null, 2) : before;
  // A textarea normalizes line endings: detect edits against the normalized value and restore the endings on save.
  const shown = field.value, ends = /\r\n/.test(before) && !/(?<!\r)\n/.test(before) ? "\r\n" : "\n";
  $("editor-field").replaceChildren(field);
  setText($("editor-title"), name);
  setText($("editor-about"), [isolate(one.description), truncate(allowedOf(one))].filter(Boolean).join(" · "));
  setText($("editor-error"), "");
  $("editor-prompt").replaceChildren(tokenPrompt("editor-token"));
  $("editor-form").onsubmit = (event) => {
    event.preventDefault();
    if (field.value === shown) $("editor").close();
    else void write(name, field.value.replaceAll("\n", ends), before);
  };
  set($("editor"), "class", field.matches("textarea") ? "roomy" : null);
  $("editor").showModal();
  if (field.matches("textarea")) {
    grow(field);
    field.setSelectionRange(0, 0);
    field.scrollTop = 0;
  }
}

// Use compare-and-set so that a concurrent change is not overwritten.
async function write(name, value, expected) {
  try {
    const { swapped } = await postChange($("editor-form"), `/variables/${encodeURIComponent(name)}`, { op: "cas", expected, value });
    if (swapped) $("editor").close();
    else setText($("editor-error"), "The value changed while you were editing. Close this dialog, check the new value and try again.");
  } catch (error) {
    setText($("editor-error"), error.message);
  }
}
