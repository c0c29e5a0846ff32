// What all pages share: making and updating elements, telling figures, and the colours.
// Names and values come from other nodes and users: they only ever become text, never markup.
"use strict";

const BRIEF = 160; // characters of a text among others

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

function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// A text that the style sheet may cut off where there is little room: whole in its title.
function sayWhole(element, text) {
  say(element, text);
  set(element, "title", text || null);
}

// One child of `parent` for each item, kept by key, so that focus, selection and transitions live through updates.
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

function figures(list, pairs) {
  sync(list, pairs, ([name]) => name,
    ([name]) => make("div", {}, make("dt", {}, name), make("dd")),
    (element, [, value]) => say(element.lastChild, value));
}

// A chart as wide as its place, so that its texts keep their size; drawn anew when that changes.
function widthOf(chart, height) {
  const width = Math.max(280, Math.round(chart.getBoundingClientRect().width));
  set(chart, "viewBox", `0 0 ${width} ${height}`);
  return width;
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

const whole = new Intl.NumberFormat().format;
const usd = (value) => (value === 0 ? "$0" : `$${value >= 0.1 ? value.toFixed(2) : value.toPrecision(2)}`);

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

// The beginning of a text that may be long.
const brief = (text, most = BRIEF) => (text.length > most ? `${text.slice(0, most - 1).replace(/[\ud800-\udbff]$/, "")}…` : text);

// A name or value within a sentence. Marks of direction in it, and letters that run from right to left, would turn round
// what stands after it: an isolate holds them (Unicode Standard Annex 9), and none within may end that.
const TURNS = /[\u0590-\u08ff\u200f\u202a-\u202e\u2066-\u2069\ufb1d-\ufdff\ufe70-\ufefc]/;
const own = (text) => (TURNS.test(text) ? `\u2068${text.replace(/[\u2066-\u2069]/g, "")}\u2069` : text);

// A user's text; of one that is long, or has lines, the beginning, and the whole on demand.
function showText(element, text, lead = brief(text)) {
  if (element.told === text) return;
  element.told = text;
  element.replaceChildren(make("bdi", {}, lead));
  if (text.length <= BRIEF && !text.includes("\n")) return;
  const all = `all ${whole(text.length)} characters`, button = make("button", { type: "button", class: "quiet more", "aria-expanded": "false" }, all);
  const inside = make("div", { class: "whole", tabindex: 0, role: "region", "aria-label": "The whole text", hidden: "" });
  button.addEventListener("click", () => {
    const opens = inside.hidden;
    inside.hidden = !opens;
    say(inside, opens ? text : "");
    say(button, opens ? "less" : all);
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
  set($("theme"), "aria-label", `Colours: ${theme || "as the system has them"}`);
  say($("theme"), { light: "☀", dark: "☾" }[theme] ?? "◐");
}

// The button that all pages have: as the system, light, dark.
function offerTheme() {
  let theme = localStorage.getItem("theme") ?? "";
  showTheme(theme);
  $("theme").addEventListener("click", () => {
    theme = { "": "light", light: "dark", dark: "" }[theme];
    localStorage.setItem("theme", theme);
    showTheme(theme);
  });
}
