// Advice: what controllers would do or have done, why, and what came of it. Asked for now and then, while the page is seen.
"use strict";

const DECISION_STATES = { advised: "suspect", measured: "suspect", kept: "alive", undone: "dead" }; // in the colours of members
const DECISION_WORDS = { advised: "advised", measured: "done, being measured", kept: "done", undone: "undone" };
const ADVICE_MS = 5000, DECISIONS = 12;

function decisionValue(one, value) {
  return one.kind === "cache" ? bytes(value) : own(brief(plain(value), 60));
}

function decisionEffect(one) {
  const [was, expected, measured] = [one.was, one.expected, one.measured ?? 0].map((value) => Number(value.toPrecision(3)));
  const figure = one.figure && `${one.figure}: ${was}, ${expected} expected${one.measured === null ? "" : `, ${measured} measured`}`;
  return [figure, own(one.outcome ?? "")].filter(Boolean).join("; ");
}

function drawAdvice(nodes) {
  const every = nodes.flatMap(({ node, decisions }) => decisions.map((one) => ({ ...one, node, id: `${node}:${one.number}` })));
  const shown = every.filter((one) => one.state !== "past").sort((a, b) => (b.state === "advised") - (a.state === "advised") || b.at - a.at).slice(0, DECISIONS);
  const open = shown.filter((one) => one.state === "advised").length;
  say($("advice-count"), open ? `${open} to decide` : "");
  $("advice-none").hidden = shown.length > 0;
  $("advice-rows").closest(".scroll").hidden = !shown.length;
  sync($("advice-rows"), shown, (one) => one.id,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), make("td"), make("td", { class: "optional" }), make("td", { class: "n" })),
    (row, one) => {
      const [id, what, change, is, why, effect, at] = row.children;
      say(id, one.id);
      set(id, "title", one.id);
      say(what, one.knob);
      say(change, `${decisionValue(one, one.before)} → ${decisionValue(one, one.after)}`);
      set(is, "data-state", DECISION_STATES[one.state]);
      say(is.lastChild, DECISION_WORDS[one.state] ?? one.state);
      say(why, one.reason);
      say(effect, decisionEffect(one));
      say(at, ago(1000 * one.at));
    });
}

async function followAdvice() {
  if (document.visibilityState === "visible") {
    try {
      const answer = await fetch("/advice");
      if (answer.ok) drawAdvice(await answer.json());
    } catch { /* the node does not answer: the page says so elsewhere */ }
  }
  setTimeout(followAdvice, ADVICE_MS);
}

void followAdvice();
