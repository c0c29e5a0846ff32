// Helpers shared by all pages: DOM updates, number formatting and the theme.
// Names and values from other nodes and users are untrusted: render them as text, never as markup.
"use strict";

const BRIEF = 160; // maximum length of inline text, in characters
const NO_METRIC = "(none)"; // as in meshnode/evaluation/options.py

const $ = (id) => document.getElementById(id);

function make(tag, attributes = {}, ...children) {
  const svg = ["svg", "g", "path", "circle", "text", "title", "line"].includes(tag);
  const element = svg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) set(element, name, value);
  element.append(...children);
  return element;
}

function set(element, name, value) {
  if (value === null || value === undefined || value === false) element.removeAttribute(name);
  else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Set the text and repeat it as a tooltip, because the style sheet may clip it.
function setTextAndTitle(element, text) {
  setText(element, text);
  set(element, "title", text || null);
}

// Render one child of `parent` per item. Elements are reused by key to preserve focus, selection and transitions.
function sync(parent, items, key, create, update) {
  const old = parent.kept ?? (parent.kept = new Map());
  const kept = new Map();
  let at = parent.firstChild;
  for (const item of items) {
    const id = key(item);
    const element = old.get(id) ?? create(item);
    kept.set(id, element);
    update(element, item);
    if (element === at) at = at.nextSibling;
    else parent.insertBefore(element, at);
  }
  for (const [id, element] of old) if (!kept.has(id)) element.remove();
  parent.kept = kept;
}

function drawStats(list, pairs) {
  sync(list, pairs, ([name]) => name,
    ([name]) => make("div", {}, make("dt", {}, name), make("dd")),
    (element, [, value]) => setText(element.lastChild, value));
}

// Show the share of a budget that is spent, or hide the bar if there is no budget.
function drawBudget(bar, spent, budget, name) {
  bar.hidden = !budget;
  if (!budget) return;
  Object.assign(bar, { max: budget, value: spent ?? 0, className: spent >= 0.9 * budget ? "budget low" : "budget" });
  set(bar, "role", "meter");
  set(bar, "aria-valuenow", String(Math.round(100 * bar.position)));
  set(bar, "aria-label", `Budget spent by ${name}`);
}

const natural = new Intl.Collator(undefined, { numeric: true }).compare;

function seconds(value) {
  if (value === null || value === undefined || !(value > 0)) return "–";
  if (value < 0.001) return `${Math.round(value * 1e6)} µs`;
  return value < 1 ? `${(value * 1e3).toPrecision(value < 0.01 ? 2 : 3)} ms` : `${value.toFixed(1)} s`;
}

function count(value) {
  if (value === null || value === undefined) return "–";
  if (value >= 1e6) return `${(value / 1e6).toPrecision(3)} M`;
  if (value >= 1e4) return `${(value / 1e3).toPrecision(3)} k`;
  return value >= 10 || Number.isInteger(value) ? String(Math.round(value)) : value.toFixed(1);
}

const formatNumber = new Intl.NumberFormat().format;
const counted = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;
const usd = (value) => (value === 0 ? "$0" : `$${value >= 0.1 ? value.toFixed(2) : value.toPrecision(2)}`);

// Format a run's cost. Unpriced calls are listed separately, because "$0" would imply they were free.
// Runs from the first releases do not record how many calls were unpriced.
function spentOf({ usd: known, unpriced_calls: unpriced, unconfirmed_usd: unconfirmed, lacks }) {
  if (unconfirmed) return `${spentOf({ usd: known, unpriced_calls: unpriced ?? 0, lacks })}, plus ${usd(unconfirmed)} unconfirmed`;
  const amount = `${lacks?.length ? "at least " : ""}${usd(known)}`;
  if (unpriced && known) return `${amount}, and ${formatNumber(unpriced)} ${unpriced === 1 ? "call" : "calls"} of unknown price`;
  return unpriced || (unpriced === undefined && !known) ? "price unknown" : amount;
}

function bytes(value) {
  if (value === null || value === undefined) return "–";
  for (const unit of ["B", "kB", "MB"]) {
    if (value < 1000) return `${value >= 10 || unit === "B" ? Math.round(value) : value.toFixed(1)} ${unit}`;
    value /= 1000;
  }
  return `${value.toFixed(1)} GB`;
}

function plain(value) {
  return typeof value === "string" ? value : JSON.stringify(value);
}

// Truncate text with an ellipsis, without splitting a surrogate pair.
const truncate = (text, most = BRIEF) => (text.length > most ? `${text.slice(0, most - 1).replace(/[\ud800-\udbff]$/, "")}…` : text);

// Right-to-left letters and direction marks in a value would reorder the text after it. Wrap such values in a
// bidi isolate (Unicode Standard Annex 9) and strip any controls that could close it early.
const BIDI_CHARS = /[\u0590-\u08ff\u200f\u202a-\u202e\u2066-\u2069\ufb1d-\ufdff\ufe70-\ufefc]/;
const isolate = (text) => (BIDI_CHARS.test(text) ? `\u2068${text.replace(/[\u2066-\u2069]/g, "")}\u2069` : text);

// Show user text. Long or multi-line text gets a preview and an expand button.
function showText(element, text, lead = truncate(text)) {
  if (element.displayed === text) return;
  element.displayed = text;
  element.replaceChildren(make("bdi", {}, lead));
  if (text.length <= BRIEF && !text.includes("\n")) return;
  const all = `show all ${formatNumber(text.length)} characters`, button = make("button", { type: "button", class: "quiet more", "aria-expanded": "false" }, all);
  const inside = make("div", { class: "whole", tabindex: 0, role: "region", "aria-label": "Full text", hidden: "" });
  button.addEventListener("click", () => {
    const opens = inside.hidden;
    inside.hidden = !opens;
    setText(inside, opens ? text : "");
    setText(button, opens ? "show less" : all);
    set(button, "aria-expanded", String(opens));
  });
  element.append(" ", button, inside);
}

function ago(ms) {
  const past = Math.max(0, (Date.now() - ms) / 1000);
  if (past < 60) return `${Math.round(past)} s ago`;
  if (past < 3600) return `${Math.round(past / 60)} min ago`;
  return past < 86400 ? `${Math.round(past / 3600)} h ago` : new Date(ms).toLocaleDateString();
}

function showTheme(theme) {
  set(document.documentElement, "data-theme", theme || null);
  set($("theme"), "aria-label", `Theme: ${theme || "system"}`);
  setText($("theme"), { light: "☀", dark: "☾" }[theme] ?? "◐");
}

// Set up the theme button, which cycles through system, light and dark.
function initTheme() {
  let theme = localStorage.getItem("theme") ?? "";
  showTheme(theme);
  $("theme").addEventListener("click", () => {
    theme = { "": "light", light: "dark", dark: "" }[theme];
    localStorage.setItem("theme", theme);
    showTheme(theme);
  });
}
