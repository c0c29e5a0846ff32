// Advice panel: controller decisions with their reasons and effects.
"use strict";

const DECISION_STATES = { advised: "suspect", measured: "suspect", kept: "alive", undone: "dead" }; // reuses the member state colors
const DECISION_WORDS = { advised: "advised", measured: "applied, measuring", kept: "applied", undone: "undone" };
const DECISIONS = 12;

function decisionValue(one, value) {
  return one.kind === "cache" ? bytes(value) : isolate(truncate(plain(value), 60));
}

function decisionEffect(one) {
  const [was, expected, measured] = [one.was, one.expected, one.measured ?? 0].map((value) => Number(value.toPrecision(3)));
  const figure = one.figure && `${one.figure}: ${was}, ${expected} expected${one.measured === null ? "" : `, ${measured} measured`}`;
  return [figure, isolate(one.outcome ?? "")].filter(Boolean).join("; ");
}

function drawAdvice(nodes) {
  const every = nodes.flatMap(({ node, decisions }) => decisions.map((one) => ({ ...one, node, id: `${node}:${one.number}` })));
  const shown = every.filter((one) => one.state !== "past").sort((a, b) => (b.state === "advised") - (a.state === "advised") || b.at - a.at).slice(0, DECISIONS);
  const open = shown.filter((one) => one.state === "advised").length;
  setText($("advice-count"), open ? `${open} pending` : "");
  $("advice-card").hidden = !shown.length;
  sync($("advice-rows"), shown, (one) => one.id,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), make("td"), make("td", { class: "optional" }), make("td", { class: "n" })),
    (row, one) => {
      const [id, what, change, is, why, effect, at] = row.children;
      setText(id, one.id);
      set(id, "title", one.id);
      setText(what, one.knob);
      setText(change, `${decisionValue(one, one.before)} → ${decisionValue(one, one.after)}`);
      set(is, "data-state", DECISION_STATES[one.state]);
      setText(is.lastChild, DECISION_WORDS[one.state] ?? one.state);
      setText(why, one.reason);
      setText(effect, decisionEffect(one));
      setText(at, ago(1000 * one.at));
    });
}
